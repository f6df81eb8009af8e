"""Digest parts of the state after a slot, so that replicas can compare them and detect divergence (Rule R25).

- An object whose user code has run is *due* (``comparison_schedule``), and is sampled: a **budget** bounds how many of
  its values are read.
- An object whose reply has diverged gets a **full checksum** (``Batch.checksums``).
- Every ``digest_interval_slots``, a sample of all objects is taken too. That covers the built-in classes, and other
  parts of a large state.
- The **variables** of the code that has run are compared too: class attributes, globals and shared caches. A *code* is
  a class that was sent to the replicas. An object's *group* lists its code, and those of the values that it was given.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.comparison_keys import COUNTERS, key_of_variable
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.applied import Applied
from concoord_ray.protocol.batches import Batch, SlotDigests
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.pickling.interface.digests import Sampler, digest_graph
from concoord_ray.runtime.pickling.interface.state import Code

#: The due objects share the first budget, counted in values, and each gets at least the second.
_SHARED_BUDGET = 2000
_MIN_BUDGET = 32
#: A sample of all objects covers at most this many of them, and this many values in each.
_SAMPLED_OBJECTS = 64
_SAMPLED_BUDGET = 250
#: An object that is too large for a full checksum is sampled with this budget.
_TOO_LARGE_BUDGET = 100_000
#: The budget for each variable, and how many items of a dict count: in a sample, and in a full checksum.
_VARIABLE_BUDGET = 16
_NEWEST_ITEMS = 4
_CHECKSUM_VARIABLE_BUDGET = 2000
_CHECKSUM_NEWEST_ITEMS = 32
_MAX_VARIABLES = 256
#: Searching one name of a code counts as reading this many values.
_VALUES_PER_NAME = 3
#: This budget covers all of the counters.
_COUNTERS_BUDGET = 100
_BUILTIN_TYPES = PLAIN_TYPES | {list, set, deque, bytearray}
#: The budget that is logged with the result of ``digest_graph``. Only digests with equal budgets are compared.
FULL_BUDGET = 1 << 60


def digest_states(state: ReplicatedState, batch: Batch, applied: Applied, *, samples_all: bool) -> None:
    """Digest the due objects, and those that need a full checksum. With ``samples_all``, sample other objects too.

    The digests are stored until the leader's digests of the same slot arrive in the log.
    """
    slot = state.next_slot - 1
    is_regular = samples_all or batch.compares  # Otherwise the slot has only full checksums.
    due = state.comparisons.take_due() if is_regular else []
    state.comparisons.exempt(batch.checksums)  # These get a full checksum now, so they need no sample later.
    sampled_ids = []
    if samples_all:
        sampled_ids = [info.object_id for info, _ in state.objects.instances(slot, _SAMPLED_OBJECTS)]

    budgets = _share_budgets(due, sampled_ids)
    with_variables = _choose_one_per_code(state.objects, due)
    digester = _Digester(slot)
    for object_id in sorted({*budgets, *with_variables, *batch.checksums}):
        record = state.objects.find_usable(object_id)
        if record is None:
            continue
        check = partial(state.given_up_checks.run, object_id)  # This skips an object whose check has crashed or hung.
        if object_id in batch.checksums:
            check(digester.checksum, record)
            continue
        if object_id in budgets:
            check(digester.sample, record, budgets[object_id])
        if object_id in with_variables:
            check(digester.sample_variables, record)

    if is_regular:
        state.comparisons.pause(digester.work, state.next_slot)  # Delay the next comparison in proportion to the cost.
        if not state.quarantines.pending:  # Otherwise calls are being skipped that the leader may have executed.
            digester.add_counters(state)
    if digester.states:
        state.checks.digests_of(slot, applied).add_states(digester.states, digester.names)


def sample_as_logged(state: ReplicatedState, logged: SlotDigests, object_ids: Iterable[int], applied: Applied) -> None:
    """Sample these objects during a replay of past calls, to verify that it reproduces the state that the leader had.

    Such a replay restores an object after its quarantine. It uses the budgets that the leader logged, because the due
    objects share a budget: the replay does not run all of them, so its shares, and thus its digests, would differ.
    """
    digester = _Digester(logged.slot)
    for object_id in object_ids:
        budget, _ = logged.states.get(object_id, (FULL_BUDGET, b""))
        record = state.objects.find_usable(object_id)
        if record is not None and budget != FULL_BUDGET:  # Otherwise the leader logged no sample of this object.
            state.given_up_checks.run(object_id, digester.sample, record, budget)  # Unless its check crashed before.
    if digester.states:
        state.checks.digests_of(logged.slot, applied).add_states(digester.states, digester.names)


def _share_budgets(due: Sequence[int], sampled_ids: Iterable[int]) -> dict[int, int]:
    """Return how many values to read of each object, by its id."""
    budgets = dict.fromkeys(sampled_ids, _SAMPLED_BUDGET)
    for object_id in due:
        budgets[object_id] = max(_SHARED_BUDGET // len(due), budgets.get(object_id, _MIN_BUDGET))
    return budgets


def _choose_one_per_code(objects: ObjectTable, due: Iterable[int]) -> set[int]:
    """Return the ids of the objects whose variables are compared. Objects with the same codes share their variables."""
    by_codes: dict[tuple[Code, ...], int] = {}
    for object_id in due:
        record = objects.find_usable(object_id)
        if record is not None:
            by_codes[record.group.codes] = object_id
    return set(by_codes.values())


class _Digester:
    """Collects the digests of one slot."""

    def __init__(self, slot: int) -> None:
        self._sampler = Sampler(slot)
        #: The values for ``SlotDigests.states`` and ``LocalDigests.names``.
        self.states: dict[int, tuple[int, bytes]] = {}
        self.names: dict[int, tuple[str, ...]] = {}
        #: The total ``Sampler.work``. Full checksums do not count, since the replica rate-limits them separately.
        self.work = 0

    def sample(self, record: Record, budget: int) -> None:
        """Digest about ``budget`` values of an object."""
        self._add_object(record, budget, self._sampler.digest_of_state(record.instance, budget))
        self.work += self._sampler.work

    def sample_variables(self, record: Record) -> None:
        """Digest a few values of each variable of an object's code."""
        self.work += self._add_variables(record, is_checksum=False)

    def checksum(self, record: Record) -> None:
        """Compute the full checksum of an object, and digest a large sample of each variable of its code."""
        digest = digest_graph(record.instance)
        if digest is None:
            self.sample(record, _TOO_LARGE_BUDGET)
        else:
            self._sampler.digest_of_state(record.instance, _SHARED_BUDGET)  # For the per-attribute checksums.
            self._add_object(record, FULL_BUDGET, digest)
        self._add_variables(record, is_checksum=True)

    def _add_object(self, record: Record, budget: int, digest: bytes) -> None:
        """Add the digest of an object that has just been sampled, and after it the checksums of its attributes."""
        object_id = record.info.object_id
        checksums, self.names[object_id] = self._sampler.attribute_checksums(record.instance)
        self.states[object_id] = budget, digest + checksums

    def add_counters(self, state: ReplicatedState) -> None:
        """Digest the counters that belong to no object. They are read in full, so their budget is logged as 0."""
        counters = (
            state.clock.time_ns,
            state.clock.wall_ns,
            state.tokens.last_token,
            state.sessions.next_id,
            state.sessions.n_parked,
            state.sessions.n_processes,
            len(state.keys),
            len(state.objects),
        )
        self.states[COUNTERS] = 0, self._sampler.digest(counters, _COUNTERS_BUDGET)

    def _add_variables(self, record: Record, *, is_checksum: bool) -> int:
        """Digest the variables of an object's code. Return the cost, in values read, which paces the comparisons."""
        sampler = self._sampler
        budget = _CHECKSUM_VARIABLE_BUDGET if is_checksum else _VARIABLE_BUDGET
        variables, n_names = _find_variables(record, is_checksum=is_checksum)
        work = _VALUES_PER_NAME * n_names
        for name, item_key, value in _choose_values(variables, is_checksum=is_checksum):
            name_digest = sampler.digest((record.info.object_id, name, item_key), _SHARED_BUDGET)
            key = key_of_variable(name_digest)  # A negative number, so that it cannot collide with an object's id.
            self.states[key] = budget, sampler.digest_of_state(value, budget)
            self.names[key] = (name.partition("/")[0],)  # For reports, without a suffix such as a cache's version.
            work += sampler.work
        return work


class _ComparedValue(NamedTuple):
    """A variable, or one item of it."""

    name: str
    #: The item's key if the variable is a dict, and otherwise the empty tuple.
    item_key: Any
    value: Any


def _find_variables(record: Record, *, is_checksum: bool) -> tuple[list[tuple[str, Any]], int]:
    """Return the name and value of each variable of an object's code, and the number of names that were searched."""
    by_name: dict[str, Any] = {}
    n_names = 0
    # Deduplicate by name, and let the first code win. Classes that arrived together may share one global on this
    # replica, but have separate copies on a replica that was restored from a snapshot.
    for code in reversed(record.group.codes):
        found = code.find_variables()
        by_name |= found.by_name
        n_names += found.n_names
    variables = sorted(by_name.items())
    if is_checksum and record.caches:  # The object's ``functools`` caches.
        for version, entries in record.caches.items():
            variables.append((f"{record.info.class_name}'s cache/{version!r}", entries))
    return variables, n_names


def _choose_values(variables: Iterable[tuple[str, Any]], *, is_checksum: bool) -> list[_ComparedValue]:
    """Choose which values of these variables to compare.

    Replicas may differ harmlessly in the keys of a cache or memo, and in their order. So a dict is not compared as a
    whole: a few of its newest items are compared individually, by key. Class instances count only in a full checksum,
    since a read may change them on one replica, as it does a decimal context.
    """
    n_items = _CHECKSUM_NEWEST_ITEMS if is_checksum else _NEWEST_ITEMS
    chosen = []
    for name, value in variables:
        if issubclass(type(value), dict):  # Unlike ``isinstance`` and ``value.items``, this runs no user code.
            for item_key, item in islice(reversed(dict.items(value)), n_items):
                chosen.append(_ComparedValue(name, item_key, item))
        elif value is not None and (is_checksum or type(value) in _BUILTIN_TYPES):
            chosen.append(_ComparedValue(name, (), value))
    return chosen[:_MAX_VARIABLES]
