"""Use an ensemble that runs in another cluster, and take it over when that cluster ends.

A **guest** is a run whose archive belongs to another run, its **host**. It has the host's ensemble id and secret. Its
clients and gateways connect to the host's members, while its own members have started and wait for a first view. So a
takeover starts no process: the guest seeds its replicas, claims the archive, and decides that view. Its clients then
send their unanswered calls to the new leader, as after any election.

| the last link | the guest |
| --- | --- |
| of the host | records the addresses in it |
| a release of the same ensemble | takes over, and its callers notice only a pause |
| of another run with the same ensemble and secret | has that run as its host |
| stale, and no member answers | is replaced by a new ensemble with the archive's state |
| any other | ends |
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from msgspec.structs import replace

from concoord_ray.archive.chain import Chain
from concoord_ray.archive.link import ChainLink, LinkKind
from concoord_ray.cluster import actors, ownership, records
from concoord_ray.cluster.members import build, destroy, start_members
from concoord_ray.cluster.records import HostRun, Plan, Run
from concoord_ray.cluster.restart import next_generation
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.net.handshake import PROTOCOL_VERSION, PYTHON_MINOR, Address
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.saved import SavedState

logger = logging.getLogger(__name__)

#: How long a guest waits for the host's secret, how often it repeats its request, and how often it checks for a reply.
_ANSWER_TIMEOUT_S = 30.0
_ASK_AGAIN_S = 5.0
_LOOK_AGAIN_S = 0.25
#: How often a guest checks whether its host's members still run, once the host has stopped writing to the archive.
_PROBE_INTERVAL_S = 3.0
#: The time for downloading and restoring the state. After it the guest tries again.
_TAKEOVER_TIMEOUT_S = 3600.0


def guest_run(name: str, config: Config, last: ChainLink, until_s: float) -> Run | None:
    """Return a new run that is a guest of the run that wrote the link ``last``, its host.

    Return None if the host's secret was not obtained. The calling code should then read the archive again, and retry.

    Raises ConfigurationError if the host has another version, or has not handed over its secret by ``until_s``.
    """
    chain = Chain(config.archive, name)
    if difference := _other_version(last):
        raise ConfigurationError(
            f"{chain} belongs to an ensemble that runs in another cluster, with {difference}. So this cluster cannot "
            f"call it. It can take over once that one has ended: call concoord.shutdown({name!r}) there, and then "
            f"concoord.init({name!r}) here again."
        ) from None
    secret = _ask_for_secret(chain, last, lambda: records.find_plan(name) is None)
    if secret is None and time.monotonic() > until_s:
        raise ConfigurationError(
            f"{chain} belongs to an ensemble that runs in another cluster, which has not answered this cluster's "
            f"request to join. Look at concoord.status({name!r}) there: its head node needs access to the store too."
        ) from None
    if secret is None:
        return None
    plan = ownership.plan_after(name, config, replace(last, kind=LinkKind.RELEASE))
    return Run(replace(plan, secret=secret), host=_host_of(last))


def _other_version(link: ChainLink) -> str:
    """Return how the versions of a link's owner differ from this process's; empty if they do not."""
    if link.owner.protocol != PROTOCOL_VERSION:
        return f"protocol version {link.owner.protocol} of concoord_ray, and this one has {PROTOCOL_VERSION}"
    return "" if link.owner.python == PYTHON_MINOR else f"Python {link.owner.python}, and this one has {PYTHON_MINOR}"


def _ask_for_secret(chain: Chain, link: ChainLink, is_wanted: Callable[[], bool] = lambda: True) -> bytes | None:
    """Ask a link's owner for its secret. Return None if it does not answer soon, or is no longer the owner."""
    from concoord_ray.archive.admission import Applicant  # noqa: PLC0415  # Its ciphers would slow every start.

    applicant, until_s = Applicant(chain.bucket, link.owner.run_id), time.monotonic() + _ANSWER_TIMEOUT_S
    owner, ask_at_s = link.owner, 0.0
    while (secret := applicant.secret()) is None and time.monotonic() < until_s and is_wanted():
        if time.monotonic() >= ask_at_s:
            if ask_at_s and not ownership.members_answer(link):
                break
            applicant.ask()
            ask_at_s = time.monotonic() + _ASK_AGAIN_S
        if (link := chain.after(link)).kind is LinkKind.RELEASE or link.owner != owner:
            break
        time.sleep(_LOOK_AGAIN_S)
    return secret


def _host_of(link: ChainLink) -> HostRun:
    registries = (each for each in link.members if each.member.role is Role.REGISTRY)
    found = {member.index: (Address(host, port), member.incarnation) for member, host, port in registries}
    return HostRun(link.owner.run_id, found)


class Guest:
    """Watches the archive for one guest, and reacts to its last link. A new instance can resume after any crash."""

    def __init__(self, plan: Plan, host: HostRun) -> None:
        self._plan = plan
        self._chain = ownership.chain_of(plan)
        #: The last run that is known to have the guest's secret.
        self._admitted_by = host.run_id
        self._last: ChainLink | None = None
        self._last_since_s = self._probe_at_s = 0.0

    def step(self) -> None:
        """Read the end of the chain, and act on it."""
        last = self._chain.end().link if self._last is None else self._chain.after(self._last)
        if self._last is None or last.number != self._last.number:
            self._last, self._last_since_s = last, time.monotonic()
        plan, is_released = self._plan, last.kind is LinkKind.RELEASE
        is_same = last.owner.ensemble == plan.ensemble
        if last.owner.run_id == plan.run_id and records.find_view(plan) is not None:
            records.mark_running(plan)
        elif last.owner.run_id == plan.run_id:  # The takeover was interrupted after its claim.
            self._take_over(plan, self._chain.read(last.number - 1))
        elif is_released and is_same:
            self._outrank(last)
            self._take_over(self._plan, last)
        elif is_released or self._has_vanished(last):
            self._replace(last)
        elif not is_same or _other_version(last) or not self._follow(last):
            logger.warning("%r has been started anew in another cluster, so this cluster's sessions end", plan.name)
            destroy(plan)

    def _has_vanished(self, last: ChainLink) -> bool:
        now_s = time.monotonic()
        if now_s < self._probe_at_s or not last.is_stale(now_s - self._last_since_s):
            return False
        self._probe_at_s = now_s + _PROBE_INTERVAL_S
        return not ownership.members_answer(last) and self._chain.find(last.number + 1) is None

    def _follow(self, last: ChainLink) -> bool:
        """Point the guest's clients at the members in ``last``. Return False if their secret is not the guest's."""
        if (host := _host_of(last)).registries:
            records.set_host(self._plan, host)
        if host.run_id != self._admitted_by and (secret := _ask_for_secret(self._chain, last)) is not None:
            if secret != self._plan.secret:
                return False
            self._admitted_by = host.run_id
        self._outrank(last)
        return True

    def _outrank(self, last: ChainLink) -> None:
        """Restart the guest's members with a higher generation, unless theirs is already above that of ``last.owner``.

        This is needed if a guest that started later than this one has taken the archive over first.
        """
        if last.owner.generation < self._plan.generation:
            return
        plan = replace(self._plan, generation=next_generation((last.owner.generation,), time.time()))
        self._stop_members()  # First, so that an interruption leaves no member of a lower generation than the record's.
        records.set_generation(plan)
        self._stop_members()  # An ``init`` may have started them again meanwhile.
        self._plan = plan
        start_members(plan, set(), time.monotonic() + _TAKEOVER_TIMEOUT_S)

    def _stop_members(self) -> None:
        actors.kill(self._plan.reconciler_name)
        for member in actors.members_of(self._plan):
            actors.kill(self._plan.actor_name(*member))

    def _take_over(self, plan: Plan, last: ChainLink) -> None:
        plan = replace(plan, after_link=last.number)
        if not records.mark_taking_over(plan, is_taking_over=True):
            return
        try:
            state = build(plan, time.monotonic() + _TAKEOVER_TIMEOUT_S, self._chain.state(last))
        except ownership.Overtaken:
            logger.info("another cluster has taken %r over first", plan.name)
        else:
            if state is not None:
                ownership.tell_of_start(plan, last, state)
        finally:
            records.mark_taking_over(plan, is_taking_over=False)

    def _replace(self, last: ChainLink) -> None:
        """Start a new run in the guest's place, because the sessions of the guest's clients cannot go on."""
        saved = self._chain.state(last)  # While this fails, the guest stays, and tries again.
        following = ownership.plan_after(self._plan.name, self._plan.config, last)
        following = replace(following, replaced_guest=self._plan.run_id)
        destroy(self._plan, following)
        build_replacement(following, saved)


def build_replacement(plan: Plan, saved: SavedState | None = None) -> None:
    """Start the run that has replaced a guest, and remove that run if it cannot start. Safe to repeat if interrupted.

    ``saved`` is the archive's state, if that has been downloaded already.
    """
    chain = ownership.chain_of(plan)
    try:
        last = chain.read(plan.after_link)
        if saved is None and records.find_view(plan) is None:
            saved = chain.state(last)
        state = build(plan, time.monotonic() + _TAKEOVER_TIMEOUT_S, saved)
    except Exception:
        if records.give_up(plan):
            destroy(plan)
        raise
    if state is not None:
        ownership.tell_of_start(plan, last, state)
