"""Stop a replica's executor alone, and check that the replica does not go on leading."""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.config import Config
from tests.sim.host import HostState
from tests.sim.invariants import Broken
from tests.sim.members import Life

_LOOK_S = 0.1
#: Election timeouts for which a stuck replica may lead although it knows that another has executed its whole log.
_PATIENCE_ELECTIONS = 2


class StuckLeaderHandsOver:
    """A leader whose executor is stopped does not stay the leader once another replica is ahead of it."""

    def __init__(self, life: Life, config: Config) -> None:
        self._life = life
        self._stalled = life.process.stalled
        self._patience_s = _PATIENCE_ELECTIONS * config.election_timeout_s
        #: The end of the log when the executor was found to have work, which it has not done since.
        self._slot: int | None = None
        self._overtaken_s = 0.0

    def look(self) -> None:
        """Check the replica now, and again for as long as its executor is stopped."""
        life, replica = self._life, self._life.replica
        if not life.process.is_alive or life.process.stalled is not self._stalled:
            return
        if self._stalled and self._slot is None:
            self._slot = replica.learner.next_slot
        is_overtaken = self._slot is not None and any(
            each.applied_slot > self._slot and each.epoch == replica.view.epoch and not each.contradicts_log
            for peer, each in replica.progress.reports.items()
            if peer.index in replica.view.replicas
        )
        could_hand_over = life.host.state is HostState.UP and replica.leader.may_propose and is_overtaken
        self._overtaken_s = self._overtaken_s + _LOOK_S if could_hand_over else 0.0
        if self._overtaken_s > self._patience_s:
            raise Broken(self, f"{life.me} still leads, {self._overtaken_s:.1f} s after another replica has passed it")
        life.host.scheduler.after(_LOOK_S, self.look)


def stall(life: Life, config: Config) -> Callable[[], None]:
    """Stop the executor of a replica. Return a function that lets it go on."""
    process = life.process
    held = process.stalled = []
    StuckLeaderHandsOver(life, config).look()

    def resume() -> None:
        process.stalled = None
        for step in held if process.is_alive else ():
            process.call_soon_threadsafe(step)

    return resume
