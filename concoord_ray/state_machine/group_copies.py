"""Make a copy of what a slot has left of some groups, or take the leader's copy in place of this replica's result.

A copy has all that the code of these groups can change:

- the data of the groups, and the cached results that these refer to;
- the references into them: parked calls, timers, held primitives, and grants that a cancellation could undo;
- the answers and idempotency keys of the slot, and which objects have orders for a dispatcher;
- the counter of fencing tokens, and the tokens that other objects have got from it meanwhile.

Making and taking a copy both detach the references and attach them again, so that they end up in the same order.

A copy does not have the other variables of the code (``comparison_digests``). Nor can it create or delete objects, or
merge groups: a replica whose execution has differed in that respect has a fault, and takes another's snapshot.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from concoord_ray.pickling.state import without_collections
from concoord_ray.protocol.batches import Batch, StateCopy
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import PLAIN, Resume, Upgrade, encode_message
from concoord_ray.protocol.copy_chain import MAX_COPY_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.decoding import command_of
from concoord_ray.protocol.execution_marker import Marker, mark
from concoord_ray.protocol.intervals import Ranges
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.user_code_faults import AFTER_ENTRIES, BEFORE_ENTRIES, FaultKind, FaultRecord
from concoord_ray.runtime.safe_repr import summary_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.timer import Timer
from concoord_ray.state_machine import snapshot
from concoord_ray.state_machine.effects import LogEffects
from concoord_ray.state_machine.quarantine import CannotExecute
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.answers import Answer
from concoord_ray.state_machine.tables.dispatchers import CopiedOrders
from concoord_ray.state_machine.tables.group_data import Loaded, Reader, Writer
from concoord_ray.state_machine.tables.groups import Frozen, Group, TargetKey, object_id_of
from concoord_ray.state_machine.tables.idempotency_keys import UsedKey, WaitingKey
from concoord_ray.state_machine.tables.replication_modes import Mode, after_copy, after_difference

#: A copy that repairs a difference has the idempotency keys of so long a time, and the answers up to this size.
_REPAIRED_KEYS_NS = 5_000_000_000
_REPAIRED_ANSWER_BYTES = 64 << 10
#: The timers of all large objects together cause copies at these rates, which take about a tenth of the time at worst.
#: Bytes alone would not do: a megabyte of small objects takes five times as long as one of long strings.
_TIMERS_BYTES_PER_S = 1 << 20
_TIMERS_VALUES_PER_S = 1 << 16
_TOO_LARGE = (
    'leaves a state of {:,} bytes, and replicate="state" allows at most {:,}. Keep less in the object, as by a family '
    "with a key for each part, or upgrade it to a class without that option"
)


class _CopiedGroup(msgspec.Struct, array_like=True):
    """The sorted ids of a group's objects and codes, and the result of ``Writer.write_copy``."""

    object_ids: list[int]
    code_ids: list[bytes]
    data: bytes
    results: bytes
    #: The ensemble time before which none of the group's timers may fire.
    timers_from_ns: int = 0

    @property
    def size_bytes(self) -> int:
        return len(self.data) + len(self.results)


class _CopiedState(msgspec.Struct, array_like=True):
    """The ``data`` of a ``StateCopy``."""

    groups: list[_CopiedGroup]
    #: Each target is a ``TargetKey``. ``Frozen.waiters`` are the parked calls.
    references: Frozen
    waiting_keys: list[WaitingKey]
    replies: list[Reply]
    #: For each session that has got one of these and has ended, which of its calls were executed.
    ended_sessions: dict[int, tuple[Ranges, Ranges]]
    #: All idempotency keys from this time on.
    keys_since_ns: int
    keys: list[UsedKey]
    last_token: int
    group_leads_ns: dict[int, int]
    modes: dict[int, Mode]
    timers_paused_until_ns: int
    orders: CopiedOrders = msgspec.field(default_factory=CopiedOrders)


_decode = msgspec.msgpack.Decoder(_CopiedState).decode


class GroupCopier:
    """Makes and takes copies. ``replication_by_state`` decides when, and of which objects."""

    def __init__(self, state: ReplicatedState, effects: LogEffects, marker: Marker) -> None:
        self._state = state
        self._effects = effects
        self._marker = marker

    # Making.

    @without_collections()
    def make(self, batch: Batch, object_ids: tuple[int, ...], replies: list[Reply]) -> StateCopy:
        """Return the copy of the slot that was just executed, with these replies. Raises CannotExecute."""
        state = self._state
        groups = find_running_groups(state, object_ids)
        references, waiting_keys = _detach(state, groups)
        targets = snapshot.TargetIndex(state.objects)
        stored_references = references.replaced(targets.key_of)
        writer = Writer(state.objects.library, self._effects)
        parts = []
        modes: dict[int, Mode] = {}
        for group in groups:
            part = self._pickle_group(writer, group, targets.of(group))
            if part.size_bytes > SMALL_COPY_BYTES:
                self._limit_large_copy(batch, group, part, writer.n_values)
            parts.append(part)
            modes |= _modes_after_copy(state, part)
        keys_since_ns = state.clock.time_ns
        if batch.repairs:  # The replicas may have answered differently in earlier slots too.
            keys_since_ns -= _REPAIRED_KEYS_NS
            replies = _list_unacknowledged(state) + replies
        contents = _CopiedState(
            groups=parts,
            references=stored_references,
            waiting_keys=waiting_keys,
            replies=replies,
            ended_sessions=state.ended_sessions.calls_of(reply.session for reply in replies),
            keys_since_ns=keys_since_ns,
            keys=state.keys.since(keys_since_ns),
            last_token=state.tokens.last_token,
            group_leads_ns=state.clock.group_leads_ns,
            modes=modes,
            timers_paused_until_ns=state.copies.timers_paused_until_ns,
            orders=state.dispatchers.copy_for(object_ids),
        )
        data = encode_message(contents)
        # A contradiction stays: only another replica's state repairs that.
        contradicting_ids = state.checks.other_replies.keys() - state.modes.unrepaired.keys()
        _end_comparisons(state, set(object_ids) - contradicting_ids)
        self._finish(contents, object_ids, groups, references)
        return self._append_to_chain(object_ids, data)

    def _pickle_group(self, writer: Writer, group: Group, targets: list[Any]) -> _CopiedGroup:
        """Pickle one group. Raises CannotExecute if that fails."""
        try:
            data, results = writer.write_copy(group, targets)
        except SnapshotFailed as error:
            fault = snapshot.pickling_fault(error, group)
            raise CannotExecute(replace(fault, slot=self._state.next_slot - 1, entry=AFTER_ENTRIES)) from error
        return _CopiedGroup(sorted(group.objects), _sorted_code_ids(group), data, results)

    def _limit_large_copy(self, batch: Batch, group: Group, part: _CopiedGroup, n_values: int) -> None:
        """Postpone the timers if one has caused a large copy. Raises CannotExecute if it is too large for its mode."""
        state = self._state
        # A call is noted after the objects among its arguments, and it is the call that has to be undone.
        called_ids = [object_id for object_id in reversed(state.copies.copied) if object_id in group.objects]
        if not called_ids:  # The copy is a repair.
            return
        first_id = min(called_ids, key=lambda object_id: state.copies.copied[object_id].entry)
        if part.size_bytes > MAX_COPY_BYTES and Mode.DECLARED in state.modes.in_group(group):
            raise CannotExecute(_too_large_fault(state, batch, first_id, part.size_bytes))
        if state.copies.copied[first_id].entry == BEFORE_ENTRIES:
            # Callers wait for their copies, but timers do not. A few of them could take all of the executor's time
            # (Rule R31).
            pause_s = max(part.size_bytes / _TIMERS_BYTES_PER_S, n_values / _TIMERS_VALUES_PER_S)
            part.timers_from_ns = state.copies.pause_timers(state.clock.time_ns, int(pause_s * 1e9))

    def _append_to_chain(self, object_ids: tuple[int, ...], data: bytes) -> StateCopy:
        """Return a copy that names the last one, and becomes the last one itself.

        Two leaders may each make a copy of one slot. The name tells which of them a later copy builds on (Rule R30).
        """
        state = self._state
        slot = state.next_slot - 1
        tokens = {object_id: draws for object_id, draws in state.tokens.draws.items() if object_id not in object_ids}
        previous = state.copies.last_copy
        checksum = hashlib.sha256(encode_message((slot, previous, object_ids, tokens)) + data).digest()[:16]
        state.copies.append(checksum)
        return StateCopy(
            slot=slot,
            previous=previous,
            checksum=checksum,
            objects=object_ids,
            tokens=tokens,
            size_bytes=len(data),
            data=data,
        )

    # Taking.

    @without_collections()
    def take(self, copy: StateCopy) -> list[Reply]:
        """Put a copy in place of this replica's own result. Return the replies that it has. Raises CannotExecute."""
        state = self._state
        contents = _decode(copy.data)
        self._marker.slot = copy.slot
        self._marker.entry = AFTER_ENTRIES
        reader = Reader(state.objects.library, self._effects)
        loaded_groups: dict[Group, Loaded] = {}
        for part in contents.groups:
            group = state.objects.group(part.object_ids[0])
            if group is not None and group.is_running:  # A frozen group gets its copies when it resumes.
                loaded_groups[group] = _load_group(reader, group, part, copy.slot)
        _detach(state, list(loaded_groups))
        for group, loaded in loaded_groups.items():
            group.install(*loaded)

        def find_target(key: TargetKey) -> Any:
            object_id, index = key
            group = state.objects.group(object_id)
            return loaded_groups[group].targets[index] if group in loaded_groups else None

        self._replace_answers(contents.replies)
        state.ended_sessions.restore(contents.ended_sessions)
        state.keys.replace_since(contents.keys_since_ns, contents.keys)
        state.tokens.adopt(contents.last_token)
        state.clock.adopt_leads(contents.group_leads_ns)
        state.copies.adopt_pause(contents.timers_paused_until_ns)
        _end_comparisons(state, set(copy.objects))
        references = _drop_unloaded(contents.references.replaced(find_target))
        self._finish(contents, copy.objects, list(loaded_groups), references)
        self._effects.outgoing.take_copy(copy.objects, contents.orders)
        return contents.replies

    def _replace_answers(self, replies: Iterable[Reply]) -> None:
        """Store the leader's answers in place of this replica's, so that a retry gets what the caller was told."""
        state = self._state
        for reply in replies:
            session = state.sessions.get(reply.session)
            seq = reply.seq
            if session is None or seq <= 0 or seq in session.acknowledged or seq in session.parked:
                continue
            grants = session.answers[seq].grants if seq in session.answers else ()
            state.sessions.keep(session, seq, Answer(reply.outcome, reply.payload, grants, reply.output))

    # Both.

    def _finish(
        self, contents: _CopiedState, object_ids: Iterable[int], groups: Sequence[Group], references: Frozen
    ) -> None:
        """Attach the references of a copy that was made or taken, and record which objects it has repaired."""
        state = self._state
        for part in contents.groups:
            if part.timers_from_ns:
                _postpone_timers(references, part)
        _attach(state, groups, references, contents.waiting_keys)
        state.modes.note_copied(object_ids, contents.modes)
        mark(0, "")


def find_running_groups(state: ReplicatedState, object_ids: Iterable[int]) -> list[Group]:
    """Return the groups of these objects that are loaded and not frozen, each once."""
    groups = dict.fromkeys(filter(None, map(state.objects.group, object_ids)))
    return [group for group in groups if group.is_running]


def _sorted_code_ids(group: Group) -> list[bytes]:
    return sorted(code.id for code in group.codes)


def _list_unacknowledged(state: ReplicatedState) -> list[Reply]:
    """Return the replies that all sessions keep, except the large ones."""
    kept = (session.reply(seq) for session in state.sessions.values() for seq in session.answers)
    return [reply for reply in kept if reply is not None and len(reply.payload) <= _REPAIRED_ANSWER_BYTES]


def _modes_after_copy(state: ReplicatedState, part: _CopiedGroup) -> dict[int, Mode]:
    """Return the modes that the objects of a copied group get."""
    modes = {}
    for object_id in state.modes.keys() & part.object_ids:
        mode = state.modes[object_id]
        if object_id in state.modes.unrepaired and object_id in state.checks.other_replies:
            # The leader has changed before the repair, so callers may have been told other values. Keep the warning.
            mode = after_difference(mode)
        modes[object_id] = after_copy(mode, part.size_bytes)
    return modes


def _end_comparisons(state: ReplicatedState, object_ids: set[int]) -> None:
    """End all comparisons of these objects, whose state is now that of a copy."""
    state.comparisons.exempt(object_ids)
    state.checks.note_copied(object_ids)


def _postpone_timers(references: Frozen, part: _CopiedGroup) -> None:
    """Move the users' timers of a copied group to ``part.timers_from_ns``, if they are due before that."""
    object_ids = set(part.object_ids)
    for alarm in references.alarms:
        if type(alarm.primitive) is Timer and object_id_of(alarm) in object_ids:
            alarm.deadline_ns = max(alarm.deadline_ns, part.timers_from_ns)


def _too_large_fault(state: ReplicatedState, batch: Batch, object_id: int, size_bytes: int) -> FaultRecord:
    """Return the fault that undoes an object's first call in the slot. No caller has been told of that call yet."""
    first_run = state.copies.copied[object_id]
    blamed_id = object_id
    entry = BEFORE_ENTRIES
    if 0 <= first_run.entry < len(batch.entries):
        entry = first_run.entry
        command = command_of(batch.entries[entry])
        if isinstance(command, (Upgrade, Resume)):  # These are refused only for their own object, not for a key of it.
            blamed_id = command.object_id
    return FaultRecord(
        objects=(blamed_id,),
        method=f"{state.objects.class_name(object_id)}.{first_run.method}",
        cause=_TOO_LARGE.format(size_bytes, MAX_COPY_BYTES),
        slot=state.next_slot - 1,
        entry=entry,
    )


def _load_group(reader: Reader, group: Group, part: _CopiedGroup, slot: int) -> Loaded:
    """Unpickle the copy of a group. Raises CannotExecute."""
    if sorted(group.objects) != part.object_ids or _sorted_code_ids(group) != part.code_ids:
        reason = "it has other objects or classes than this replica's group"
    else:
        try:
            return reader.load_copy(group, part.data, part.results)
        except BaseException as error:  # User code may raise anything.
            if is_out_of_memory(error):
                raise
            reason = summary_of(error)
    fault = FaultRecord(
        objects=(part.object_ids[0],),
        method="loading its state from the log",
        cause=f"failed: {reason}",
        slot=slot,
        entry=AFTER_ENTRIES,
        kind=FaultKind.REPLY,
        is_missing_code=True,
    )
    raise CannotExecute(fault)


def _drop_unloaded(references: Frozen) -> Frozen:
    """Leave out the references to groups that were not loaded, whose targets are None."""
    references.waiters = [waiter for waiter in references.waiters if waiter is not None]
    references.alarms = [alarm for alarm in references.alarms if alarm is not None]
    references.holdings = [(scope, primitive) for scope, primitive in references.holdings if primitive is not None]
    references.grants = [(session, seq, grant) for session, seq, grant in references.grants if grant is not None]
    return references


def _detach(state: ReplicatedState, groups: Sequence[Group]) -> tuple[Frozen, list[WaitingKey]]:
    """Take the references into some groups out of the sessions and deadlines. No call is answered, and no hook runs.

    Return the references, and the idempotency keys of the parked calls among them.
    """
    references = Frozen(PLAIN, b"")  # Only its lists are used.
    waiting_keys: list[WaitingKey] = []
    object_ids: set[int] = set()
    for group in groups:
        if group.has_targets:
            object_ids.update(group.objects, group.deleted)
    if not object_ids:
        return references, waiting_keys
    state.inbound.set_aside(lambda target: object_id_of(target) in object_ids, references)
    for waiter in state.sessions.parked_in(object_ids):
        call = waiter.session, waiter.seq
        state.sessions.remove_parked(state.sessions[waiter.session], waiter.seq)
        references.waiters.append(waiter)
        references.grants += [(*call, grant) for grant in state.grants.take(*call)]
        if (waiting_key := state.waiting_keys.pop(*call)) is not None:
            waiting_keys.append(waiting_key)
    return references, waiting_keys


def _attach(state: ReplicatedState, groups: Sequence[Group], references: Frozen, keys: list[WaitingKey]) -> None:
    """Undo ``_detach``, perhaps with the references of another replica."""
    targets: list[Any] = []
    references.replaced(targets.append)
    groups_with_targets = {state.objects.group(object_id_of(target)) for target in targets}
    for group in groups:
        group.has_targets = group in groups_with_targets
    for waiter in references.waiters:
        session = state.sessions[waiter.session]
        # This replica may have answered a call that waits on the leader.
        state.sessions.drop_answer(session, waiter.seq)
        state.sessions.add_parked(session, waiter.seq, waiter)
    parked = {(waiter.session, waiter.seq) for waiter in references.waiters}
    for session_id, seq, grant in references.grants:
        if (session_id, seq) in parked:
            state.grants.add(session_id, seq, grant)
    for key in keys:
        if (key.session, key.seq) in parked:
            state.waiting_keys.add(key)
    state.inbound.put_back(references)
