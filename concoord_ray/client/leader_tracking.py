"""Leader discovery and failure detection for a client or gateway, and diagnostics if no replica leads. No I/O.

Replicas announce whether they lead, and a *probe* is a ``KeepAlive`` that asks a quiet replica for a reply. A leader
that leaves probes unanswered for too long is dropped as *silent*. In a *hand-over* the ensemble moves to another
cluster or restarts, and has no leader meanwhile. Replicas are identified by index, and dicts serve as ordered sets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.errors.advice import advise
from concoord_ray.protocol.client_messages import NotLeader

#: Number of probes before a leader counts as silent.
_PROBES = 10


class Absence(NamedTuple):
    """A reason why there is no leader, and advice."""

    reason: str
    advice: str

    def __str__(self) -> str:
        return f"No leader was found: {self.reason}. {self.advice}"


class Leadership:
    """The leading replica, as far as a client or gateway can tell. ``leader`` is its index, None if there is none.

    A replica leads if it announces that it does. If several do, the latest announcement wins.

    A leader that is silent for ``quorum_timeout_s`` on an open connection, while a call waits for its reply, is
    considered failed: its process or machine hangs. If ``election_timeout_s`` is longer, that timeout applies instead.
    A healthy leader is silent too while all calls are parked, so the leader is first probed. When a silent leader sends
    a message it leads again, unless the message says otherwise.

    While no replica leads, all replicas are probed, since an announcement may have been lost. If the leader has left a
    probe unanswered, the followers are probed too, which makes one of them take over.
    """

    def __init__(self, config: Config, now_s: float, unreachable: Callable[[], Absence], name: str) -> None:
        """``unreachable`` returns the explanation to use when no replica is connected."""
        self._name = name  # The ensemble's name, for error messages.
        self.leader: int | None = None
        self._config = config
        self._unreachable = unreachable
        #: Replicas that say that they lead, the latest last.
        self._leading: dict[int, None] = {}
        #: Previous leaders that fell silent.
        self._silent: dict[int, None] = {}
        #: Connected replicas that have not said yet whether they lead.
        self._unheard: dict[int, None] = {}
        #: The connected followers, with their last announcements.
        self._following: dict[int, NotLeader] = {}
        self._leaderless_since_s = now_s
        #: Time of the leader's last message, or when a call began to wait for it.
        self._heard_at_s = now_s
        #: When a hand-over was last known to make progress; None if there has been a leader since.
        self._progress_at_s: float | None = None
        self._probed_at_s = now_s
        self._ticked_at_s = now_s  # A gap between ticks shows that this process paused, and not the leader.
        # A client must not suspect a silent leader sooner than the followers would.
        self._silent_after_s = max(config.quorum_timeout_s, config.election_timeout_s)

    def leaderless_s(self, now_s: float) -> float:
        """Return for how many seconds there has been no leader; 0 if there is one."""
        return 0.0 if self.leader is not None else now_s - self._leaderless_since_s

    def is_handing_over(self, now_s: float) -> bool:
        """Return whether there is no leader because of a hand-over that has made progress within the quorum timeout.

        Any thread may ask.
        """
        progress_at_s = self._progress_at_s
        return progress_at_s is not None and now_s - progress_at_s <= self._config.quorum_timeout_s

    def handing_over(self, as_of_s: float) -> None:
        """Record that a hand-over was making progress at ``as_of_s``."""
        if self.leader is None:
            self._progress_at_s = max(as_of_s, self._progress_at_s or as_of_s)

    def on_connection(self, index: int, now_s: float) -> None:
        """Record a new connection to a replica, and discard its earlier announcements: it may be a new incarnation."""
        self.forget(index, now_s)
        self._unheard[index] = None

    def on_leader(self, index: int, now_s: float) -> None:
        """Record that a replica has announced itself as leader."""
        self.forget(index, now_s)
        self._leading[index] = None
        self._choose_leader(now_s)

    def on_follower(self, index: int, announcement: NotLeader, now_s: float) -> None:
        """Record that the replica at ``index`` is a follower."""
        self.forget(index, now_s)
        self._following[index] = announcement

    def forget(self, index: int, now_s: float) -> None:
        """Discard all announcements of a replica, as when its connection is closed."""
        self._silent.pop(index, None)
        self._unheard.pop(index, None)
        self._following.pop(index, None)
        self._leading.pop(index, None)
        self._choose_leader(now_s)

    def on_message(self, index: int, now_s: float) -> None:
        """Record that a replica has sent a message, and so is alive.

        If the replica was dropped as leader because it was silent, it counts as the leader again, unless a different
        replica leads by now.
        """
        if index == self.leader:
            self._heard_at_s = now_s
        elif index in self._silent:
            del self._silent[index]
            self._leading = {index: None, **self._leading}  # Insert it first, since the last entry counts as leader.
            self._choose_leader(now_s)

    def on_renewal(self, index: int, now_s: float) -> None:
        """Record that a replica has renewed a lease, and treat it as the leader if no leader is known.

        Only a leader renews leases, so in that case its ``Leading`` message must have been lost.
        """
        self.on_message(index, now_s)
        if self.leader is None:
            self.on_leader(index, now_s)

    def tick(self, now_s: float, *, is_awaited: bool) -> list[int]:
        """Advance time and return the replicas to probe. ``is_awaited`` says whether any call waits for an answer."""
        was_paused = now_s - self._ticked_at_s > self._config.election_timeout_s  # This process paused.
        self._ticked_at_s = now_s
        if was_paused or not is_awaited:  # Then silence says nothing about the leader.
            self._heard_at_s = now_s
        if self.leader is not None and now_s - self._heard_at_s > self._silent_after_s:
            self._drop_silent_leader(self.leader, now_s)
        return self._due_probes(now_s) if is_awaited else []

    def _due_probes(self, now_s: float) -> list[int]:
        """Return the replicas to probe: a quiet leader, its followers too if it seems dead, or all if none leads."""
        interval_s = min(self._silent_after_s / _PROBES, self._config.election_timeout_s)
        if self._progress_at_s is not None:  # In a hand-over only replies to probes show that the session still lives.
            interval_s = min(interval_s, self._config.session_ttl_s / _PROBES)
        quiet_since_s = self._probed_at_s if self.leader is None else max(self._probed_at_s, self._heard_at_s)
        if now_s - quiet_since_s < interval_s:
            return []
        self._probed_at_s = now_s
        if self.leader is None:  # The new leader's announcement may have been lost.
            return [*self._silent, *self._unheard, *self._following]
        # A follower that keeps being probed stands for election, which replaces a leader that clients cannot reach.
        is_unreachable = now_s - self._heard_at_s >= 2 * self._config.election_timeout_s
        return [self.leader, *self._following] if is_unreachable else [self.leader]

    def _drop_silent_leader(self, index: int, now_s: float) -> None:
        since_s = self._heard_at_s
        self._silent[index] = None
        del self._leading[index]
        self._choose_leader(now_s)
        if self.leader is None:  # Calls have waited all through the silence, and must not wait as long again.
            self._leaderless_since_s = since_s

    def absence(self) -> Absence:
        """Diagnose why there is no leader from the replicas' last announcements, for use in an error message."""
        following = tuple(self._following.values())
        leaders = {follower.leader for follower in following if follower.leader is not None}
        if self._progress_at_s is not None:
            return Absence(
                "it is being handed over to another cluster, or restarted, and the new members do not serve yet",
                "concoord.status() says what holds that up; an interrupted restart() has to be repeated. Retry later.",
            )
        if self._silent:
            silent = ", ".join(map(str, tuple(self._silent)))
            return Absence(
                f"replica {silent}, which leads, is silent though its connection is open: its process or its machine "
                f"hangs",
                "concoord.status() names its process and its node: resume or kill it; retry then.",
            )
        if not following and self._unheard:
            unheard = ", ".join(map(str, tuple(self._unheard)))
            return Absence(
                f"replica {unheard}, to which this process is connected, does not say who leads: it is starting, or "
                f"its process or its machine hangs",
                "concoord.status() names its process and its node. Retry a little later; if it hangs, resume or kill "
                "it.",
            )
        if not following:
            return self._unreachable()  # No replica is connected at all.
        if any(follower.awaits_archive and follower.has_quorum for follower in following):
            return Absence(
                f"its archive {self._config.archive} accepts no writes, and no call is served without it",
                f"{advise('status', self._name)} has the store's error. Retry when that is repaired.",
            )
        if leaders:
            return Absence(
                f"replica {', '.join(map(str, sorted(leaders)))} leads, as the others say, but this process is not "
                f"connected to it",
                "concoord.status() says where it is. Check that it can be reached from here, and retry.",
            )
        if any(follower.has_quorum for follower in following):
            return Absence(
                "a majority of its acceptors votes, and replicas live, but none of them leads",
                "They elect a leader by themselves: retry a little later. concoord.status() says who is alive.",
            )
        return Absence(
            "a majority of its acceptors cannot be reached",
            f"They may still be starting: retry a little later. {advise('status', self._name)} names the missing "
            "members and their faults, such as a full disk.",
        )

    def _choose_leader(self, now_s: float) -> None:
        """Set ``leader`` to the replica that has most recently said that it leads.

        When that replica stops leading, ``leader`` falls back to the replica that said so before. This is needed
        because a deposed leader's announcement may arrive after the new leader's, and the new leader does not announce
        itself twice.
        """
        leader = next(reversed(self._leading), None)
        if leader == self.leader:
            return
        self.leader = leader
        self._heard_at_s = now_s  # The new leader's silence counts from now.
        self._progress_at_s = None  # Any hand-over is finished.
        if leader is None:
            self._leaderless_since_s = now_s
