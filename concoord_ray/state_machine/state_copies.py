"""Replicate groups by state: make a copy of what a slot has left of them, or take the leader's (Rules R26 to R31).

Every replica executes every slot, whatever its classes do. If code has run that cannot be repeated, the leader's
result then replaces the others'. A copy therefore has all that such code can change:

- the data of the groups, and the cached results that these refer to;
- the references into them: parked calls, timers, held primitives, and grants that a cancellation could undo;
- the answers and idempotency keys of the slot;
- the counter of fencing tokens, and the tokens that other objects have got from it meanwhile.

Making and taking a copy both detach the references and attach them again, so that they end up in the same order.

A copy does not have the other variables of the code (``digests``). Nor can it create or delete objects, or merge
groups: a replica whose execution has differed in that respect has a fault, and takes another's snapshot.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from typing import Any

import msgspec

from concoord_ray.pickling.state import without_collections
from concoord_ray.pickling.values import plain_arguments
from concoord_ray.protocol.commands import (
    AFTER_ENTRIES,
    PLAIN,
    Batch,
    Call,
    Command,
    Create,
    FaultKind,
    FaultRecord,
    MethodFlag,
    StateCopy,
    Upgrade,
    encode_message,
)
from concoord_ray.protocol.decoding import command_of
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.protocol.intervals import Ranges
from concoord_ray.protocol.messages import Reply
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.state_copies import LARGE_COPY_BYTES, CopyPlan, pause_after_s
from concoord_ray.runtime.guards import GuardQueue
from concoord_ray.runtime.limits import is_out_of_memory
from concoord_ray.runtime.safe_repr import identity, summary_of
from concoord_ray.runtime.timer import Timer
from concoord_ray.state_machine import digests, snapshot
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.quarantine import CannotExecute
from concoord_ray.state_machine.state import ReplicatedState, TargetKey
from concoord_ray.state_machine.tables.by_state import ALL_METHODS, ByState
from concoord_ray.state_machine.tables.group_data import Loaded, Reader, Writer
from concoord_ray.state_machine.tables.groups import Frozen, Group, Record, object_id_of
from concoord_ray.state_machine.tables.idempotency_keys import UsedKey, WaitingKey
from concoord_ray.state_machine.tables.sessions import Answer

#: A copy that mends a difference has the idempotency keys of so long a time, and the answers up to this size.
_MENDED_KEYS_NS = 5_000_000_000
_MENDED_ANSWER_BYTES = 64 << 10


class _CopiedGroup(msgspec.Struct, array_like=True):
    """The sorted ids of a group's objects and codes, and the result of ``Writer.write_copy``."""

    object_ids: list[int]
    code_ids: list[bytes]
    data: bytes
    results: bytes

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
    by_state: dict[bytes, ByState]


_decode = msgspec.msgpack.Decoder(_CopiedState).decode


class StateCopies:
    """Makes and takes the copies of one state machine."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def declare(self, command: Create | Upgrade) -> None:
        """Replicate the class of a command by state from the start, if it asks for that or is suspected."""
        state, class_id = self._calls.state, command.about.class_id
        known = state.by_state.get(class_id)
        if command.by_state and (known is None or ALL_METHODS not in known.methods):
            reason = 'it has replicate="state"'
            state.by_state[class_id] = ByState(command.class_name, state.next_slot, reason, {ALL_METHODS: None}, True)
        elif command.suspicion and known is None:
            state.by_state[class_id] = ByState(command.class_name, state.next_slot, command.suspicion, {}, True)

    def notes(self) -> tuple[Divergence, ...]:
        """Return a note for each class that has objects, and is replicated by state."""
        state = self._calls.state
        in_use = filter(None, map(state.by_state.get, state.objects.library.codes))
        return tuple(Divergence(each.slot, each.class_name, str(each)) for each in in_use if each.is_active)

    def catch_up(self, plan: CopyPlan) -> None:
        """Take the copies of slots that are executed already. Of an older slot, it is too late for that."""
        state = self._calls.state
        while plan.copies and plan.copies[0].slot < state.next_slot:
            copy = plan.copies.pop(0)
            state.last_copy = copy.checksum
            if copy.slot == state.next_slot - 1:
                self._calls.applied.replies += self._take(copy)
            else:
                for object_id in copy.objects:
                    digests.note_difference(state, object_id, copy.slot)

    def begin_slot(self, plan: CopyPlan | None) -> None:
        """Forget what was noted for the last slot's copy, and look up the tokens in the next one's."""
        calls = self._calls
        calls.state.copied, calls.woken, calls.tokens = {}, {}, {}
        copy = plan.copies[0] if plan is not None and plan.copies else None
        calls.logged_tokens = copy.tokens if copy is not None and copy.slot == calls.state.next_slot else {}

    def end_slot(self, batch: Batch, plan: CopyPlan, first_reply: int) -> None:
        """Take or make the copy of the slot that was just executed, and hold back the replies that depend on one.

        The slot's replies are those in ``Applied.replies`` from ``first_reply`` on. Raises CannotExecute.
        """
        calls = self._calls
        state, applied, slot = calls.state, calls.applied, calls.state.next_slot - 1
        copy = plan.copies[0] if plan.copies and plan.copies[0].slot == slot else None
        for fault in batch.mends:
            self._switch(fault)
        if slot < plan.complete_below or copy is not None:
            for object_id in state.copied.keys() - (copy.objects if copy else ()):
                digests.note_difference(state, object_id, slot)  # The leader has run other code.
            copied = set(copy.objects if copy else ())
        elif copied := self._with_groups(state.copied):
            plan.unsettled |= copied
        if plan.unsettled:  # Fencing tokens depend on how many an unsettled object has drawn.
            plan.unsettled = self._with_groups([*plan.unsettled, *calls.tokens])
            applied.unsettled = tuple(plan.unsettled)
        if not (dependent := plan.unsettled | copied):
            return
        applied.raised = [each for each in applied.raised if each.slot < slot or each.objects[0] not in copied]
        if copied or slot in state.unchecked:
            digests.leave_out(digests.own_digests(state, slot, applied), dependent)
        replies = self._remove_dependent(batch, dependent, first_reply)
        if copy is not None:
            state.last_copy, replies = plan.copies.pop(0).checksum, self._take(copy)
        elif copied:
            applied.copy = self._make(tuple(sorted(copied)), replies, is_mend=bool(batch.mends))
        if plan.unsettled:
            applied.held += tuple(replies)
        else:
            applied.replies += replies

    def _switch(self, fault: FaultRecord) -> None:
        """Have an object that differs copied now, and from now on after the methods that are blamed for it."""
        state, (object_id,) = self._calls.state, fault.objects
        state.copied.setdefault(object_id, set())
        methods = fault.method.split(", ")
        record = _blamed(state.objects.record(object_id), methods)
        if record is not None and fault.method and not record.code.is_shipped:
            name, flags = record.info.class_name, record.info.methods
            by_state = state.by_state.setdefault(record.code.id, ByState(name, state.next_slot, ""))
            by_state.methods |= dict.fromkeys(methods)
            by_state.reason = f"the replicas have had different states after {name}.{' or '.join(by_state.methods)}"
            if reads := [each for each in flags if flags[each] & MethodFlag.READONLY]:
                by_state.reason += f" (or a @readonly method changes the object, such as {name}.{reads[0]})"

    def _with_groups(self, object_ids: Iterable[int]) -> set[int]:
        """Return these ids, and those of the other objects in their groups."""
        found = set(object_ids)
        return found.union(*(group.objects for group in self._groups(found)))

    def _groups(self, object_ids: Iterable[int]) -> list[Group]:
        groups = dict.fromkeys(filter(None, map(self._calls.state.objects.group, object_ids)))
        return [group for group in groups if group.frozen is None and group.data is None]

    def is_independent(self, command: Command | None, unsettled: Collection[int]) -> bool:
        """Return whether the answer to a command is known not to depend on the ``unsettled`` objects."""
        objects = self._calls.state.objects
        if type(command) is not Call or (record := objects.record(objects.target_of(command))) is None:
            return False
        # The objects among the arguments of a read do not join its group.
        may_look_around = objects.is_readonly(record.info.object_id, command.method) and command.args
        is_unsettled = not record.group.objects.keys().isdisjoint(unsettled)
        return not is_unsettled and not (may_look_around and plain_arguments(command.args) is None)

    def _remove_dependent(self, batch: Batch, unsettled: set[int], first_reply: int) -> list[Reply]:
        """Remove and return those of the slot's replies that may depend on the ``unsettled`` objects."""
        calls = self._calls
        free = {call for call, object_id in calls.woken.items() if object_id not in unsettled}
        free.update((it.session, it.seq) for it in batch.entries if self.is_independent(command_of(it), unsettled))
        replies = calls.applied.replies[first_reply:]
        calls.applied.replies[first_reply:] = [each for each in replies if (each.session, each.seq) in free]
        return [each for each in replies if (each.session, each.seq) not in free]

    # Making and taking.

    @without_collections()
    def _make(self, object_ids: tuple[int, ...], replies: list[Reply], *, is_mend: bool) -> StateCopy:
        calls, groups = self._calls, self._groups(object_ids)
        state, slot, since_ns = calls.state, calls.state.next_slot - 1, calls.state.time_ns - is_mend * _MENDED_KEYS_NS
        references, waiting_keys = _detach(state, groups)
        targets: dict[Group | None, dict[int, tuple[int, Any]]] = {}

        def key_of(target: Any) -> TargetKey:
            of_group = targets.setdefault(state.objects.group(object_id := object_id_of(target)), {})
            return object_id, of_group.setdefault(identity(target), (len(of_group), target))[0]

        keys, writer, parts = references.replaced(key_of), Writer(state.objects.library, calls), []
        by_state: dict[bytes, ByState] = {}
        for group in groups:
            try:
                written = writer.write_copy(group, [target for _, target in targets.get(group, {}).values()])
            except SnapshotFailed as error:
                fault = snapshot.fault_of(error, group)
                raise CannotExecute(msgspec.structs.replace(fault, slot=slot, entry=AFTER_ENTRIES)) from error
            parts.append(part := _CopiedGroup(*_ids_of(group), *written))
            for each in (of_group := state.by_state_of(group)).values():
                each.note_copy(part.size_bytes, {method for it in group.objects for method in state.copied.get(it, ())})
            by_state |= of_group
        if is_mend:  # The replicas may have answered differently in earlier slots too.
            kept = (session.reply(seq) for session in state.sessions.values() for seq in session.answers)
            replies = [each for each in kept if each and len(each.payload) <= _MENDED_ANSWER_BYTES] + replies
        rest = since_ns, state.keys.since(since_ns), state.last_token, state.group_leads_ns, by_state
        ended = state.ended_sessions.calls_of(each.session for each in replies)
        contents = _CopiedState(parts, keys, waiting_keys, replies, ended, *rest)
        data = encode_message(contents)
        # A contradiction stays: only another replica's state mends that.
        self._finish(contents, groups, references, set(object_ids).difference(state.other_replies))
        tokens = {each: drawn for each, drawn in calls.tokens.items() if each not in object_ids}
        previous = state.last_copy
        state.last_copy = hashlib.sha256(encode_message((slot, previous, object_ids, tokens)) + data).digest()[:16]
        return StateCopy(slot, previous, state.last_copy, object_ids, tokens, len(data), data)

    @without_collections()
    def _take(self, copy: StateCopy) -> list[Reply]:
        """Put a copy in place of this replica's own result. Return the replies that it has."""
        calls, contents = self._calls, _decode(copy.data)
        state, loaded = calls.state, {}
        calls.marker.slot, calls.marker.entry = copy.slot, AFTER_ENTRIES
        reader = Reader(state.objects.library, calls)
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
            session, seq = state.sessions.get(reply.session), reply.seq
            if session is not None and seq > 0 and seq not in session.acknowledged and seq not in session.parked:
                grants = session.answers[seq].grants if seq in session.answers else ()
                state.kept_bytes += session.keep(seq, Answer(reply.outcome, reply.payload, grants, reply.output))
        state.ended_sessions.restore(contents.ended_sessions)
        state.keys.replace_since(contents.keys_since_ns, contents.keys)
        state.last_token, state.group_leads_ns = contents.last_token, contents.group_leads_ns
        self._finish(contents, list(loaded), _without_none(contents.references.replaced(target_of)), set(copy.objects))
        return contents.replies

    def _finish(self, contents: _CopiedState, groups: Sequence[Group], references: Frozen, mended: set[int]) -> None:
        """Do what making and taking a copy have in common: end comparisons, pace large groups, attach references."""
        calls = self._calls
        state, sizes = calls.state, {part.object_ids[0]: part.size_bytes for part in contents.groups}
        for object_id in mended:
            state.forget_differences(object_id)
            state.ran.pop(object_id, None)
        for own in state.unchecked.values():
            digests.leave_out(own, mended)
        for group in groups:
            if (size_bytes := sizes[min(group.objects)]) > LARGE_COPY_BYTES:
                earliest_ns = state.time_ns + int(pause_after_s(size_bytes) * 1e9)
                for alarm in filter(group.has, references.alarms):
                    if type(alarm.primitive) is Timer:
                        alarm.deadline_ns = max(alarm.deadline_ns, earliest_ns)
        _attach(state, groups, references, contents.waiting_keys)
        calls.may_have_timers |= bool(references.alarms)
        if contents.by_state:
            state.by_state.update(contents.by_state)
            calls.applied.notes = self.notes()
        mark(0, "")


def _blamed(record: Record | None, methods: list[str]) -> Record | None:
    """Return the object whose methods have made ``record`` differ. They may have had it as an argument."""
    candidates = () if record is None else chain((record,), record.group.objects.values())
    of_users = (each for each in candidates if not each.code.is_shipped)
    return next((each for each in of_users if not each.info.methods.keys().isdisjoint(methods)), record)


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
        state.objects.watch_guards(group)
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
