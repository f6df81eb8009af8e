"""The state machine's part in comparing the replicas: which objects are digested, when, and how closely (Rule R16).

Code of a user's class may do different things on different replicas. So its object is due for a comparison a second
after that code has run, and the leader then proposes a slot with ``Batch.compares``. Without such calls nothing is due.

Every ``digest_interval_slots`` a sample of all objects is compared too. That covers the shipped classes, and other
parts of a large state.
"""

from __future__ import annotations

from concoord_ray.pickling.comparing import Sampler
from concoord_ray.protocol.commands import FaultKind
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.executor_results import DigestReport, ObjectDigest
from concoord_ray.state_machine.state import ReplicatedState

#: The time from a call to the comparison of its object. All calls in this time share one comparison.
_DELAY_NS = 1_000_000_000
#: This many objects are compared without delay, since calls wait while a comparison runs.
_MANY_OBJECTS = 512
#: The objects that were called share the first of these budgets, in values, and each gets the second at least.
_SHARED_BUDGET = 2000
_LEAST_BUDGET = 32
#: A sample of all objects covers at most this many of them, and this many values in each.
_SAMPLED_OBJECTS = 64
_SAMPLED_BUDGET = 250


def note_run(state: ReplicatedState, object_id: int, method: str) -> None:
    """Record that code of an object has run. If it is of a user's class, the object becomes due for a comparison."""
    if method in state.ran.get(object_id, ()):
        return
    record = state.objects.record(object_id)
    if record is None or record.code.is_shipped:
        return
    state.ran.setdefault(object_id, {})[method] = None
    if state.compare_at_ns is None:
        state.compare_at_ns = state.time_ns + _DELAY_NS
    elif len(state.ran) >= _MANY_OBJECTS:
        state.compare_at_ns = min(state.compare_at_ns, state.time_ns)


def checkpoint(state: ReplicatedState, *, samples_all: bool) -> DigestReport:
    """Return the digests of the objects that are due for a comparison.

    With ``samples_all`` a sample of all other objects is digested too. Every replica must get the same report.
    """
    slot, objects = state.next_slot, state.objects
    sampled = objects.instances(slot, _SAMPLED_OBJECTS) if samples_all else []
    budgets = {info.object_id: _SAMPLED_BUDGET for info, _ in sampled}
    for object_id in state.ran:
        budgets[object_id] = max(_SHARED_BUDGET // len(state.ran), budgets.get(object_id, _LEAST_BUDGET))
    sampler, digests = Sampler(slot), []
    for record in filter(None, map(objects.usable, sorted(budgets))):
        info = record.info
        mark(info.object_id, "__getstate__", FaultKind.PICKLING)
        found = sampler.digest_of_state(record.instance, budgets[info.object_id])
        ran = tuple(state.ran.get(info.object_id, ()))
        digests.append(ObjectDigest(info.object_id, info.class_name, found, info.name, ran, record.reads))
    rest = (state.time_ns, state.wall_ns, state.last_token, state.next_session, state.n_parked, len(state.sessions))
    of_rest = sampler.digest((*rest, len(state.keys)), 100)
    report = DigestReport(slot, tuple(digests), of_rest)
    begin_anew(state)
    return report


def begin_anew(state: ReplicatedState) -> None:
    """Let the next checkpoint cover only the calls from now on."""
    state.ran, state.compare_at_ns = {}, None
