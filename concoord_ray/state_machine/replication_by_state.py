"""Replicate groups by state: make a copy of what a slot has left of them, or take the leader's (Rules R26 to R31).

Every replica executes every slot, whatever its classes do. If code has run that cannot be repeated, the leader's
result then replaces the others'. A copy therefore has all that such code can change:

- the data of the groups, and the cached results that these refer to;
- the references into them: parked calls, timers, held primitives, and grants that a cancellation could undo;
- the answers and idempotency keys of the slot;
- the counter of fencing tokens, and the tokens that other objects have got from it meanwhile.

Making and taking a copy both detach the references and attach them again, so that they end up in the same order.

A copy does not have the other variables of the code (``divergence_checks``). Nor can it create or delete objects, or
merge groups: a replica whose execution has differed in that respect has a fault, and takes another's snapshot.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from concoord_ray.pickling.state import without_collections
from concoord_ray.pickling.values import plain_arguments
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    AFTER_ENTRIES,
    BEFORE_ENTRIES,
    PLAIN,
    Batch,
    Call,
    Command,
    FaultKind,
    FaultRecord,
    Resume,
    StateCopy,
    Upgrade,
    encode_message,
)
from concoord_ray.protocol.copy_chain import MAX_COPY_BYTES, SMALL_COPY_BYTES, CopyPlan
from concoord_ray.protocol.decoding import command_of
from concoord_ray.protocol.execution_marker import Marker, mark
from concoord_ray.protocol.intervals import Ranges
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime.guards import GuardQueue
from concoord_ray.runtime.safe_repr import identity, summary_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.timer import Timer
from concoord_ray.state_machine import divergence_checks, snapshot
from concoord_ray.state_machine.mode_changes import ModeChanges
from concoord_ray.state_machine.outbox import Outbox
from concoord_ray.state_machine.parked_calls import ParkedCalls
from concoord_ray.state_machine.quarantine import CannotExecute
from concoord_ray.state_machine.state import ReplicatedState, TargetKey
from concoord_ray.state_machine.tables.answers import Answer
from concoord_ray.state_machine.tables.group_data import Loaded, Reader, Writer
from concoord_ray.state_machine.tables.groups import Frozen, Group, object_id_of
from concoord_ray.state_machine.tables.idempotency_keys import UsedKey, WaitingKey
from concoord_ray.state_machine.tables.object_table import TableEffects
from concoord_ray.state_machine.tables.replication_modes import Mode, after_copy, after_difference
from concoord_ray.state_machine.token_counter import TokenCounter

#: A copy that repairs a difference has the idempotency keys of so long a time, and the answers up to this size.
_REPAIRED_KEYS_NS = 5_000_000_000
_REPAIRED_ANSWER_BYTES = 64 << 10
#: The timers of all large objects together cause copies at this rate, which takes about a tenth of the time at worst.
_TIMERS_BYTES_PER_S = 1 << 20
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


def _ids_of(group: Group) -> tuple[list[int], list[bytes]]:
    return sorted(group.objects), sorted(code.id for code in group.codes)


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


_decode = msgspec.msgpack.Decoder(_CopiedState).decode


class StateCopies:
    """Makes and takes the copies of one state machine."""

    def __init__(
        self,
        state: ReplicatedState,
        effects: TableEffects,
        outbox: Outbox,
        marker: Marker,
        tokens: TokenCounter,
        parked_calls: ParkedCalls,
        modes: ModeChanges,
    ) -> None:
        self._state = state
        self._effects = effects
        self._outbox = outbox
        self._marker = marker
        self._tokens = tokens
        self._parked_calls = parked_calls
        self._modes = modes

    def catch_up(self, plan: CopyPlan) -> None:
        """Take the copies of slots that are executed already. Of an older slot, it is too late for that."""
        state = self._state
        while plan.copies and plan.copies[0].slot < state.next_slot:
            copy = plan.copies.pop(0)
            state.last_copy = copy.checksum
            if copy.slot == state.next_slot - 1:
                self._outbox.applied.replies += self._take(copy)
            else:
                for object_id in copy.objects:
                    divergence_checks.note_difference(state, object_id, copy.slot)

    def begin_slot(self, batch: Batch, plan: CopyPlan | None) -> None:
        """Forget the notes for the last slot's copy, look up the tokens in this one's, and count differences."""
        self._state.copied = {}
        self._parked_calls.unparked = {}
        copy = plan.copies[0] if plan is not None and plan.copies else None
        self._tokens.begin_slot(copy.tokens if copy is not None and copy.slot == self._state.next_slot else {})
        if batch.differences:
            self._count_differences(batch)

    def _count_differences(self, batch: Batch) -> None:
        """Change the modes of the objects that have differed, and queue those that this slot does not repair."""
        state = self._state
        for fault in batch.differences:
            (object_id,) = fault.objects
            if object_id in state.unrepaired or state.objects.record(object_id) is None:
                continue
            state.modes[object_id] = after_difference(state.modes.get(object_id))
            if object_id not in batch.repairs:
                state.unrepaired[object_id] = fault.size_bytes
                state.other_states.pop(object_id, None)  # Snapshots and failovers cannot wait for its turn.
        self._modes.report()

    def end_slot(self, batch: Batch, plan: CopyPlan, first_reply: int) -> None:
        """Take or make the copy of the slot that was just executed, and hold back the replies that depend on one.

        The slot's replies are those in ``Applied.replies`` from ``first_reply`` on. Raises CannotExecute.
        """
        state = self._state
        applied = self._outbox.applied
        slot = self._state.next_slot - 1
        copy = plan.copies[0] if plan.copies and plan.copies[0].slot == slot else None
        if slot < plan.complete_below or copy is not None:
            for object_id in state.copied.keys() - (copy.objects if copy else ()):
                divergence_checks.note_difference(state, object_id, slot)  # The leader has run other code.
            copied = set(copy.objects if copy else ())
        elif copied := self._with_groups([*state.copied, *batch.repairs]):
            plan.uncommitted |= copied
        if plan.uncommitted:  # Fencing tokens depend on how many an uncommitted object has drawn.
            plan.uncommitted = self._with_groups([*plan.uncommitted, *self._tokens.draws])
            applied.uncommitted = tuple(plan.uncommitted)
        if not (dependent := plan.uncommitted | copied):
            return
        applied.raised = [each for each in applied.raised if each.slot < slot or each.objects[0] not in copied]
        if copied or slot in state.unchecked:
            divergence_checks.leave_out(divergence_checks.own_digests(state, slot, applied), dependent)
        replies = self._remove_dependent(batch, dependent, first_reply)
        if copy is not None:
            state.last_copy, replies = plan.copies.pop(0).checksum, self._take(copy)
        elif copied:
            applied.copy = self._make(batch, tuple(sorted(copied)), replies)
        if plan.uncommitted:
            applied.held += tuple(replies)
        else:
            applied.replies += replies

    def _with_groups(self, object_ids: Iterable[int]) -> set[int]:
        """Return these ids, and those of the other objects in their groups."""
        found = set(object_ids)
        return found.union(*(group.objects for group in self._groups(found)))

    def _groups(self, object_ids: Iterable[int]) -> list[Group]:
        groups = dict.fromkeys(filter(None, map(self._state.objects.group, object_ids)))
        return [group for group in groups if group.frozen is None and group.data is None]

    def is_independent(self, command: Command | None, uncommitted: Collection[int]) -> bool:
        """Return whether the answer to a command is known not to depend on the ``uncommitted`` objects."""
        objects = self._state.objects
        if type(command) is not Call:
            return False
        record = objects.record(self._state.keyed_objects.target_of(command))
        if record is None:
            return False
        # The objects among the arguments of a read do not join its group.
        may_look_around = objects.is_readonly(record.info.object_id, command.method) and command.args
        is_uncommitted = not record.group.objects.keys().isdisjoint(uncommitted)
        return not is_uncommitted and not (may_look_around and plain_arguments(command.args) is None)

    def _remove_dependent(self, batch: Batch, uncommitted: set[int], first_reply: int) -> list[Reply]:
        """Remove and return those of the slot's replies that may depend on the ``uncommitted`` objects."""
        free = {call for call, object_id in self._parked_calls.unparked.items() if object_id not in uncommitted}
        free.update((it.session, it.seq) for it in batch.entries if self.is_independent(command_of(it), uncommitted))
        replies = self._outbox.applied.replies[first_reply:]
        self._outbox.applied.replies[first_reply:] = [each for each in replies if (each.session, each.seq) in free]
        return [each for each in replies if (each.session, each.seq) not in free]

    # Making and taking.

    @without_collections()
    def _make(self, batch: Batch, object_ids: tuple[int, ...], replies: list[Reply]) -> StateCopy:
        """Return the copy of the slot that was just executed. Raises CannotExecute."""
        state = self._state
        slot = state.next_slot - 1
        groups = self._groups(object_ids)
        references, waiting_keys = _detach(state, groups)
        targets: dict[Group | None, dict[int, tuple[int, Any]]] = {}

        def key_of(target: Any) -> TargetKey:
            of_group = targets.setdefault(state.objects.group(object_id := object_id_of(target)), {})
            return object_id, of_group.setdefault(identity(target), (len(of_group), target))[0]

        keys = references.replaced(key_of)
        writer = Writer(state.objects.library, self._effects)
        parts = []
        modes: dict[int, Mode] = {}
        for group in groups:
            part = self._write(batch, writer, group, [target for _, target in targets.get(group, {}).values()])
            parts.append(part)
            modes |= _modes_after(state, part)
        since_ns = state.time_ns
        if batch.repairs:  # The replicas may have answered differently in earlier slots too.
            since_ns -= _REPAIRED_KEYS_NS
            kept = (session.reply(seq) for session in state.sessions.values() for seq in session.answers)
            replies = [reply for reply in kept if reply and len(reply.payload) <= _REPAIRED_ANSWER_BYTES] + replies
        contents = _CopiedState(
            groups=parts,
            references=keys,
            waiting_keys=waiting_keys,
            replies=replies,
            ended_sessions=state.ended_sessions.calls_of(reply.session for reply in replies),
            keys_since_ns=since_ns,
            keys=state.keys.since(since_ns),
            last_token=state.last_token,
            group_leads_ns=state.group_leads_ns,
            modes=modes,
            timers_paused_until_ns=state.timers_paused_until_ns,
        )
        data = encode_message(contents)
        # A contradiction stays: only another replica's state repairs that.
        contradicting = state.other_replies.keys() - state.unrepaired.keys()
        _forget_differences(state, set(object_ids) - contradicting)
        self._finish(contents, object_ids, groups, references)
        tokens = {object_id: drawn for object_id, drawn in self._tokens.draws.items() if object_id not in object_ids}
        previous = state.last_copy
        state.last_copy = hashlib.sha256(encode_message((slot, previous, object_ids, tokens)) + data).digest()[:16]
        return StateCopy(slot, previous, state.last_copy, object_ids, tokens, len(data), data)

    def _write(self, batch: Batch, writer: Writer, group: Group, targets: list[Any]) -> _CopiedGroup:
        """Pickle one group. Raises CannotExecute if that fails, or if the group is too large for its mode."""
        state = self._state
        try:
            part = _CopiedGroup(*_ids_of(group), *writer.write_copy(group, targets))
        except SnapshotFailed as error:
            fault = replace(snapshot.pickling_fault(error, group), slot=state.next_slot - 1, entry=AFTER_ENTRIES)
            raise CannotExecute(fault) from error
        # A call is noted after the objects among its arguments, and it is the call that has to be undone.
        called = [object_id for object_id in reversed(state.copied) if object_id in group.objects]
        if not called or part.size_bytes <= SMALL_COPY_BYTES:
            return part
        first = min(called, key=lambda object_id: state.copied[object_id][0])
        if part.size_bytes > MAX_COPY_BYTES and Mode.DECLARED in state.modes_in(group):
            raise CannotExecute(_too_large(state, batch, first, part.size_bytes))
        if state.copied[first][0] == BEFORE_ENTRIES:
            # Callers wait for their copies, but timers do not. A few of them could take all of the executor's time.
            pause_ns = part.size_bytes * 1_000_000_000 // _TIMERS_BYTES_PER_S
            state.timers_paused_until_ns = max(state.timers_paused_until_ns, state.time_ns) + pause_ns
            part.timers_from_ns = state.timers_paused_until_ns
        return part

    @without_collections()
    def _take(self, copy: StateCopy) -> list[Reply]:
        """Put a copy in place of this replica's own result. Return the replies that it has."""
        contents = _decode(copy.data)
        state = self._state
        loaded = {}
        self._marker.slot = copy.slot
        self._marker.entry = AFTER_ENTRIES
        reader = Reader(state.objects.library, self._effects)
        for part in contents.groups:
            for group in self._groups(part.object_ids[:1]):  # A frozen group gets its copies when it resumes.
                loaded[group] = _load(reader, group, part, copy.slot)
        _detach(state, list(loaded))
        for group, each in loaded.items():
            for record in group.objects.values():
                record.guards = GuardQueue()
            group.install(*each)

        def target_of(key: TargetKey) -> Any:
            return loaded[group].targets[key[1]] if (group := state.objects.group(key[0])) in loaded else None

        for reply in contents.replies:
            session = state.sessions.get(reply.session)
            seq = reply.seq
            if session is not None and seq > 0 and seq not in session.acknowledged and seq not in session.parked:
                grants = session.answers[seq].grants if seq in session.answers else ()
                state.kept_bytes += session.keep(seq, Answer(reply.outcome, reply.payload, grants, reply.output))
        state.ended_sessions.restore(contents.ended_sessions)
        state.keys.replace_since(contents.keys_since_ns, contents.keys)
        state.last_token = contents.last_token
        state.group_leads_ns = contents.group_leads_ns
        state.timers_paused_until_ns = contents.timers_paused_until_ns
        _forget_differences(state, set(copy.objects))
        self._finish(contents, copy.objects, list(loaded), _without_none(contents.references.replaced(target_of)))
        return contents.replies

    def _finish(
        self, contents: _CopiedState, object_ids: Iterable[int], groups: Sequence[Group], references: Frozen
    ) -> None:
        """Do what making and taking a copy have in common: attach references, and record what the copy has changed."""
        state = self._state
        for part in contents.groups:
            if part.timers_from_ns:
                _postpone_timers(references, part)
        _attach(state, groups, references, contents.waiting_keys)
        state.may_have_timers |= bool(references.alarms)
        repaired = state.unrepaired.keys() & object_ids
        for object_id in repaired:
            del state.unrepaired[object_id]
        if repaired or not contents.modes.items() <= state.modes.items():
            state.modes.update(contents.modes)
            self._modes.report()
        mark(0, "")


def _modes_after(state: ReplicatedState, part: _CopiedGroup) -> dict[int, Mode]:
    """Return the modes that the objects of a copied group get."""
    modes = {}
    for object_id in state.modes.keys() & part.object_ids:
        mode = state.modes[object_id]
        if object_id in state.unrepaired and object_id in state.other_replies:
            # The leader has changed before the repair, so callers may have been told other values. Keep the warning.
            mode = after_difference(mode)
        modes[object_id] = after_copy(mode, part.size_bytes)
    return modes


def _forget_differences(state: ReplicatedState, object_ids: set[int]) -> None:
    """End all comparisons of these objects, whose state is now that of a copy."""
    for object_id in object_ids:
        state.forget_differences(object_id)
        state.uncompared.pop(object_id, None)
    for own in state.unchecked.values():
        divergence_checks.leave_out(own, object_ids)


def _postpone_timers(references: Frozen, part: _CopiedGroup) -> None:
    object_ids = set(part.object_ids)
    for alarm in references.alarms:
        if type(alarm.primitive) is Timer and object_id_of(alarm) in object_ids:
            alarm.deadline_ns = max(alarm.deadline_ns, part.timers_from_ns)


def _too_large(state: ReplicatedState, batch: Batch, object_id: int, size_bytes: int) -> FaultRecord:
    """Return the fault that undoes an object's first call in the slot. No caller has been told of that call yet."""
    entry, method = state.copied[object_id]
    method = f"{state.objects.class_name(object_id)}.{method}"
    if not 0 <= entry < len(batch.entries):
        entry = BEFORE_ENTRIES
    elif isinstance(command := command_of(batch.entries[entry]), (Upgrade, Resume)):
        object_id = command.object_id  # These are refused only for their own object, and not for a key of it.
    return FaultRecord((object_id,), method, _TOO_LARGE.format(size_bytes, MAX_COPY_BYTES), state.next_slot - 1, entry)


def _load(reader: Reader, group: Group, part: _CopiedGroup, slot: int) -> Loaded:
    """Unpickle the copy of a group. Raises CannotExecute."""
    cause = "failed: it has other objects or classes than this replica's group"
    try:
        if _ids_of(group) == (part.object_ids, part.code_ids):
            return reader.load_copy(group, part.data, part.results)
    except BaseException as error:  # User code may raise anything.
        if is_out_of_memory(error):
            raise
        cause = f"failed: {summary_of(error)}"
    where = slot, AFTER_ENTRIES, FaultKind.REPLY
    raise CannotExecute(FaultRecord((part.object_ids[0],), "loading its state from the log", cause, *where, True))


def _without_none(references: Frozen) -> Frozen:
    """Leave out the references to groups that were not loaded."""
    references.waiters, references.alarms = (
        [each for each in targets if each is not None] for targets in (references.waiters, references.alarms)
    )
    references.holdings = [each for each in references.holdings if each[-1] is not None]
    references.grants = [each for each in references.grants if each[-1] is not None]
    return references


def _detach(state: ReplicatedState, groups: Sequence[Group]) -> tuple[Frozen, list[WaitingKey]]:
    """Take the references into some groups out of the sessions and deadlines. No call is answered, and no hook runs."""
    references = Frozen(PLAIN, b"")
    waiting_keys: list[WaitingKey] = []
    object_ids = {each for group in groups if group.has_targets for each in (*group.objects, *group.deleted)}
    if object_ids:
        state.inbound.set_aside(lambda target: object_id_of(target) in object_ids, references)
    for session in () if state.n_parked_in.keys().isdisjoint(object_ids) else state.sessions.values():
        for seq in [seq for seq, waiter in session.parked.items() if waiter.object_id in object_ids]:
            references.waiters.append(state.remove_parked(session, seq))
            references.grants += ((session.id, seq, each) for each in state.grants.pop((session.id, seq), ()))
            waiting_keys += filter(None, [state.waiting_keys.pop(session.id, seq)])
    return references, waiting_keys


def _attach(state: ReplicatedState, groups: Sequence[Group], references: Frozen, keys: list[WaitingKey]) -> None:
    """Undo ``_detach``, perhaps with the references of another replica."""
    referred: list[Any] = []
    references.replaced(referred.append)
    with_targets = set(map(state.objects.group, map(object_id_of, referred)))
    for group in groups:
        group.has_targets = group in with_targets
        state.guards.watch(group)
    for waiter in references.waiters:
        state.kept_bytes -= state.sessions[waiter.session].forget(waiter.seq)
        state.add_parked(waiter)
    parked = {(waiter.session, waiter.seq) for waiter in references.waiters}
    for session_id, seq, grant in references.grants:
        if (session_id, seq) in parked:
            state.grants.setdefault((session_id, seq), []).append(grant)
    for key in keys:
        if (key.session, key.seq) in parked:
            state.waiting_keys.add(key)
    state.inbound.put_back(references)
