"""Ask members through Ray for their reports, logs and snapshots, and tell them to start, save or clean up.

These requests go to the members' actors, so they work without a leader or a session. Every wait has a timeout.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Union

import msgspec
import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.named_actors import Key, find_actor, find_members, get_actor, running_members
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.messaging.member_directory import (
    MemberReport,
)

if TYPE_CHECKING:
    from concoord_ray.logs import LogExcerpt, LogPosition

logger = logging.getLogger(__name__)

#: Decodes the result of ``RoleActor.describe``: a report, or the text of a fault.
decode_described = msgspec.msgpack.Decoder(Union[MemberReport, str]).decode
#: Timeout of ``describe``; a member that takes longer counts as absent.
DESCRIBE_TIMEOUT_S = 1.0
#: How long a graceful shutdown waits for the members to reply, and then for their last snapshots.
_STOP_SERVING_TIMEOUT_S = 3.0
_SAVE_TIMEOUT_S = 60.0
#: Timeout of ``log_to``.
_LOG_TIMEOUT_S = 5.0


def wait_for_all(refs: list[Any], timeout_s: float) -> list[Any]:
    """Wait for all of these calls, and return the refs of the calls that ended in time."""
    return ray.wait(refs, num_returns=len(refs), timeout=timeout_s)[0] if refs else []


class Described(NamedTuple):
    """The members' replies to ``describe``."""

    reports: dict[Key, MemberReport]
    #: Faults that keep running members from serving.
    faults: dict[Key, str]


def describe(plan: Plan, members: Sequence[Key], timeout_s: float = DESCRIBE_TIMEOUT_S) -> Described:
    """Ask members for their reports, or their faults (why they cannot serve). Omit those that do not reply in time."""
    member_of = {actor.describe.remote(): member for member, actor in find_members(plan, members).items()}
    described = Described({}, {})
    for ref in wait_for_all(list(member_of), timeout_s):
        try:
            answer = decode_described(ray.get(ref))
        except ray.exceptions.RayTaskError as error:
            answer = str(error.cause)
        except ray.exceptions.RayError:  # It died while it was asked, or no node can run it.
            continue
        if isinstance(answer, MemberReport):
            described.reports[member_of[ref]] = answer
        else:
            described.faults[member_of[ref]] = answer
    return described


def find_leader(plan: Plan, replicas: Sequence[Key], timeout_s: float) -> dict[Key, MemberReport]:
    """Ask replicas for their reports until one claims to lead. Return ``{its key: its report}``, or an empty dict.

    The status uses this to wait longer for a slow leader, without also waiting for every unresponsive replica.
    """
    member_of = {actor.describe.remote(): member for member, actor in find_members(plan, replicas).items()}
    until_s = time.monotonic() + timeout_s
    while member_of:
        ready, _ = ray.wait(list(member_of), timeout=max(0.0, until_s - time.monotonic()))
        if not ready:
            break
        member = member_of.pop(ready[0])
        with contextlib.suppress(ray.exceptions.RayError):  # It has failed, so it does not lead.
            answer = decode_described(ray.get(ready[0]))
            if isinstance(answer, MemberReport) and answer.is_leader:
                return {member: answer}
    return {}


def announce_view(plan: Plan, members: Sequence[Key]) -> None:
    """Notify members that the first view is decided. A member that misses the message finds out by polling."""
    wait_for_all([actor.announce_view.remote() for actor in find_members(plan, members).values()], DESCRIBE_TIMEOUT_S)


def bootstrap(plan: Plan, size: Size, snapshot: bytes, timeout_s: float) -> None:
    """Load the bootstrap snapshot into every replica, before the first view is decided. Raises ConfigurationError."""
    snapshot_ref = ray.put(snapshot)
    names = [plan.actor_name(Role.REPLICA, index) for index in range(size.replicas)]
    try:
        ray.get([get_actor(name).seed.remote(snapshot_ref) for name in names], timeout=timeout_s)
    except (ValueError, ray.exceptions.RayError) as error:  # A replica is gone, dies, is too slow, or is out of space.
        raise ConfigurationError(
            f"Not every replica of {plan.name!r} loaded the initial state within {timeout_s:.0f} s: {error}"
        ) from error


def snapshot_of(plan: Plan, index: int, applied_slot: int, timeout_s: float) -> bytes:
    """Return a replica's snapshot that has the effects of every slot below ``applied_slot``.

    Raises ``RayError`` if no snapshot arrives in time, ConfigurationError if there is no such replica.
    """
    if (actor := find_actor(plan.actor_name(Role.REPLICA, index))) is None:
        raise ConfigurationError(f"Replica {index} of the ensemble {plan.name!r} is gone.")
    data: bytes = ray.get(actor.snapshot.remote(applied_slot), timeout=timeout_s)
    return data


def send_log(plan: Plan, member: Key, receiver: str, level: str) -> None:
    """Have a member copy its recent and future log messages to a ``logs.LogReceiver``. Safe to repeat.

    Raises ``RayError`` if the member does not answer, ValueError if there is no such member.
    """
    actor = get_actor(plan.actor_name(*member))
    ray.get(actor.log_to.remote(receiver, level), timeout=_LOG_TIMEOUT_S)


def read_log(plan: Plan, member: Key, after: LogPosition, level: str) -> LogExcerpt:
    """Return a member's recent log lines of at least ``level`` that follow ``after``. Safe to repeat.

    Raises ``RayError`` if the member does not answer, ValueError if there is no such member.
    """
    actor = get_actor(plan.actor_name(*member))
    excerpt: LogExcerpt = ray.get(actor.read_log.remote(after, level), timeout=_LOG_TIMEOUT_S)
    return excerpt


def save_storage(plan: Plan) -> None:
    """For a graceful shutdown with ``storage=``, stop serving, and wait until all acknowledged slots are on every disk.

    The replicas also take a last snapshot, so that a restart need not replay the log. Skipping unresponsive members is
    safe, since a majority of the acceptors has already synced every acknowledged slot.
    """
    members = _members_with_data(plan)
    # Acceptors get ``describe`` only as a liveness check.
    member_of = {
        (actor.stop_serving if role is Role.REPLICA else actor.describe).remote(): (role, actor)
        for (role, _), actor in find_members(plan, members).items()
    }
    answered_below = 0  # Every call that any replica has acknowledged is in a slot below this one.
    answering = []
    for ref in wait_for_all(list(member_of), _STOP_SERVING_TIMEOUT_S):
        role, actor = member_of[ref]
        with contextlib.suppress(ray.exceptions.RayError):  # It has died.
            answer = ray.get(ref)
            answering.append(actor)
            if role is Role.REPLICA:
                answered_below = max(answered_below, answer)
    finished = wait_for_all([actor.save.remote(answered_below) for actor in answering], _SAVE_TIMEOUT_S)
    if len(finished) < len(answering):
        logger.warning("%r stops before all replicas have a last snapshot; a restart replays their logs", plan.name)


def delete_temp_data(plan: Plan) -> None:
    """In a run without ``storage=``, tell the acceptors and replicas to stop and delete their data.

    This waits only briefly for members that do not answer.
    """
    if not plan.config.storage:
        _delete_data(plan)


def delete_unused_data(plan: Plan) -> None:
    """Tell the acceptors and replicas of a run that has never served to stop, and to delete their directories."""
    _delete_data(plan, is_unused=True)


def _delete_data(plan: Plan, **options: bool) -> None:
    actors = find_members(plan, sorted(_members_with_data(plan))).values()
    # Stop all members first: a running member would treat the loss of its files as a disk fault.
    wait_for_all([actor.stop.remote() for actor in actors], DESCRIBE_TIMEOUT_S)
    wait_for_all([actor.delete_temp_data.remote(of_all=True, **options) for actor in actors], DESCRIBE_TIMEOUT_S)


def _members_with_data(plan: Plan) -> list[tuple[Role, int]]:
    """Return the acceptors and replicas that have actors."""
    return [(role, index) for role, index in running_members(plan) if role is not Role.REGISTRY]
