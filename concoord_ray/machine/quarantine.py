"""Quarantine: apply the verdicts in the log to the replicated state, and resume objects (Rules R21 and R22).

A verdict freezes the groups of its objects just before the entry at fault. If refusing that entry is enough, because
it only creates, upgrades or resumes an object, or brings a class that is not installed, nothing is frozen.

A fault may also appear when the log is *replayed*, after a library has changed for example. The calls that it stops
were answered long ago. They are kept as an **incident**: a snapshot from before the first fault, and the log up to the
last slot that may have been answered. Resuming replays that log on a scratch executor, with its timers, sessions and
cancellations, and takes the objects from there.
"""

from __future__ import annotations

import pickletools
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from concoord_ray.errors import OutcomeUnknown, Quarantined
from concoord_ray.pickling import values
from concoord_ray.pickling.state import named
from concoord_ray.protocol.commands import (
    Batch,
    Call,
    Command,
    Construct,
    Create,
    DiscardCalls,
    Entry,
    ObjectInfo,
    Quarantine,
    Resume,
    Upgrade,
    Verdict,
    decode_command,
    has_raised,
)
from concoord_ray.protocol.marker import MARKER, mark
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime.introspection import told
from concoord_ray.store.groups import owner_of
from concoord_ray.store.sessions import Answer
from concoord_ray.store.table import raised, refuse

if TYPE_CHECKING:
    from concoord_ray.machine.state_machine import StateMachine

#: The commands that run code of an existing object, or change its quarantine.
_ON_OBJECT = (Call, Construct, Upgrade, Resume, DiscardCalls)
_KEPT = OutcomeUnknown(
    "The object was quarantined while the log was replayed. This call is kept, and takes effect when the object is "
    "resumed or upgraded: do not repeat it."
)
#: Objects whose finalizers crash or hang. They live as long as the process.
_never_finalized: list[Any] = []


class CannotExecute(Exception):
    """A fault that is no answer: this replica lacks code or data that others may have, or a timer has raised."""

    def __init__(self, fault: Verdict) -> None:
        super().__init__(fault.cause)
        self.fault = fault


class _Case(msgspec.Struct, array_like=True):
    """The reason why one object is quarantined."""

    #: Without its objects, which may be many.
    verdict: Verdict
    #: The key of the incident that keeps calls for it, 0 if none does; and how many.
    incident: int = 0
    calls: int = 0
    #: Objects that share state, or meet in kept calls, have the same number here, and are resumed together.
    component: int = 0


class _Incident(msgspec.Struct, array_like=True):
    """A part of the log that could not be replayed for some objects, and the state before it."""

    snapshot: bytes
    batches: list[Batch] = []
    verdicts: list[Verdict] = []


class _StoredQuarantines(msgspec.Struct, array_like=True):
    """The part of a snapshot that this module owns."""

    cases: dict[int, _Case] = {}
    #: By ``Verdict.answered_below``, the slot at which they end.
    incidents: dict[int, _Incident] = {}
    #: Verdicts that were applied, until the slot that carries them.
    applied: list[Verdict] = []


class Quarantines:
    """The quarantined objects of one executor."""

    def __init__(self, executor: StateMachine, stored: bytes = b"") -> None:
        self._executor = executor
        self._state = msgspec.msgpack.decode(stored, type=_StoredQuarantines) if stored else _StoredQuarantines()
        #: Verdicts that were applied, until the slot that carries them. Meanwhile each slot needs ``begin_slot``.
        self.pending = self._state.applied
        self._refusal: Answer | None = None
        self._creation_at_fault: Verdict | None = None

    def stored(self) -> bytes:
        """Return the state for a snapshot."""
        return msgspec.msgpack.encode(self._state) if self._state != _StoredQuarantines() else b""

    def listed(self) -> tuple[Quarantine, ...]:
        """Return the quarantined objects."""
        found = ((self._executor.objects.info(each), case) for each, case in self._state.cases.items())
        return tuple(_described(info, case.verdict) for info, case in found if info is not None)

    def has_kept_calls(self, object_id: int) -> bool:
        """Return whether calls are kept for an object. These may store it in another, so it must not be collected."""
        case = self._state.cases.get(object_id)
        return case is not None and case.incident != 0

    def tidy(self) -> bool:
        """Forget objects that are deleted or thawed, and incidents that no object needs. Returns whether any were."""
        state, executor = self._state, self._executor
        ended = {each for each in state.cases if not (executor.objects.info(each) and executor.is_frozen(each))}
        waiting = {case.component for each, case in state.cases.items() if case.incident and each not in ended}
        for each in ended:
            if state.cases[each].component not in waiting:  # Else the others' kept calls still need its part in them.
                del state.cases[each]
        needed = {case.incident for case in state.cases.values()}
        state.incidents = {key: each for key, each in state.incidents.items() if key in needed or self._records(key)}
        return bool(ended)

    # Verdicts.

    def begin_slot(self, batch: Batch, verdicts: Sequence[Verdict]) -> None:
        """Record a slot, with the verdicts on it, in the incidents that it belongs to."""
        incidents = self._state.incidents
        for verdict in verdicts:
            if verdict.keeps_calls and verdict.answered_below not in incidents:
                incidents[verdict.answered_below] = _Incident(self._snapshot(verdicts))
        for key in filter(self._records, incidents):
            incidents[key].batches.append(replace(batch, verdicts=()))
            incidents[key].verdicts += verdicts
        if self._executor.next_slot in incidents:
            self._close(self._executor.next_slot)
        self.pending += verdicts

    def end_slot(self, logged: Iterable[Verdict]) -> bool:
        """Settle the verdicts that a slot carries. Returns whether one came too late, and only holds from now on."""
        is_late = False
        for verdict in logged:
            if verdict in self.pending:
                self.pending.remove(verdict)
            else:
                is_late = True
                cause = f"{verdict.cause} on other replicas; this state has the calls that they refused"
                self.enforce([replace(verdict, cause=cause, answered_below=0, keeps_calls=False)], None)
        return is_late

    def enforce(self, verdicts: Iterable[Verdict], entry: Entry | None) -> None:
        """Apply the verdicts on the next entry; without one, on the timers or the digests of a slot."""
        objects, self._refusal, self._creation_at_fault = self._executor.objects, None, None
        for verdict in verdicts:
            command = None if entry is None else _command_of(entry)
            if isinstance(command, Create) and verdict.objects == (objects.next_id,):
                self._creation_at_fault = verdict
                continue
            is_own = isinstance(command, _ON_OBJECT) and command.object_id in objects.group_of(verdict.objects[0])
            if is_own and not verdict.answered_below and (verdict.is_missing_code or type(command) is not Call):
                self._refusal = _refusal(verdict, command)
                continue
            for object_id in verdict.objects:
                self._quarantine(object_id, verdict)
            if is_own and not verdict.keeps_calls and type(command) is not Call:
                self._refusal = _refusal(verdict, command)

    def intercept(self, command: Command) -> Answer | None:
        """Return the answer to a command that a verdict refuses, or that an incident keeps; else None."""
        objects, verdict = self._executor.objects, self._creation_at_fault
        if verdict is not None and not verdict.keeps_calls:
            objects.next_id += 1
            return _refusal(verdict, command)
        if self._refusal is not None or not any(map(self._records, self._state.incidents)):
            return self._refusal
        if not isinstance(command, (Create, *_ON_OBJECT)) or (
            type(command) is Create and objects.find(command.name or "")
        ):
            return None
        involved = [*_handles_in(command), *([] if isinstance(command, Create) else [command.object_id])]
        cases = self._state.cases
        kept = [cases[each] for each in involved if each in cases and self._records(cases[each].incident)]
        if verdict is None and not kept:
            return None
        if isinstance(command, Create):
            involved.append(objects.reserve(command))
        elif isinstance(command, Construct):
            objects.next_id += 1  # As when it ran: later objects must get the ids that their handles have.
        self._keep_call([each for each in involved if objects.info(each)], verdict or kept[0].verdict)
        return refuse(_KEPT)

    def _quarantine(self, object_id: int, verdict: Verdict) -> None:
        executor, cases = self._executor, self._state.cases
        members = executor.objects.group_of(object_id)
        records = [record for each in members if (record := executor.objects.record(each))]
        if verdict.method == "__del__" or not members:
            _never_finalized.extend(record.instance for record in records)
            _never_finalized.extend(target for target in executor.inbound.all() if owner_of(target) == object_id)
        known = cases.get(members[0]) if members else None
        if not members or (known is not None and (self._records(known.incident) or not verdict.keeps_calls)):
            return
        incident = verdict.answered_below if verdict.keeps_calls else 0
        for each in members:
            cases[each] = _Case(replace(verdict, objects=()), incident, component=members[0])
        info = executor.objects.info(object_id) or records[0].info
        executor.freeze(object_id, refuse(_error(info, verdict, len(members) - 1)))

    # Incidents.

    def _records(self, incident: int) -> bool:
        return self._executor.next_slot < incident

    def _snapshot(self, verdicts: Sequence[Verdict]) -> bytes:
        """Take a snapshot without the objects that cannot be in one."""
        blamed = [(each, verdict) for verdict in verdicts for each in verdict.objects]
        blamed += ((each, case.verdict) for each, case in self._state.cases.items())
        omit = {each for each, verdict in blamed if verdict.method == "__getstate__"}
        while True:
            try:
                return bytes(self._executor.snapshot(omit=omit))
            except SnapshotFailed as error:
                if error.object_id is None or error.object_id in omit:
                    raise
                omit.add(error.object_id)

    def _keep_call(self, involved: Sequence[int], verdict: Verdict) -> None:
        """Count a kept call. It may have changed every object that it names, so all of them wait for it."""
        cases = self._state.cases
        for each in involved:
            self._quarantine(each, verdict)
        cases[involved[-1]].calls += 1
        components = {cases[each].component for each in involved}
        for case in cases.values() if len(components) > 1 else ():
            if case.component in components:
                case.component = min(components)

    def _close(self, incident: int) -> None:
        """End the recording of an incident. Objects that have missed no call do not need it."""
        cases = [case for case in self._state.cases.values() if case.incident == incident]
        called = {case.component for case in cases if case.calls}
        for case in cases:
            if case.component not in called:
                case.incident = 0
        self.tidy()

    def _component(self, object_id: int) -> dict[int, _Case]:
        cases = self._state.cases
        own = cases.get(object_id)
        return {} if own is None else {each: case for each, case in cases.items() if case.component == own.component}

    # Ways out.

    def resume(self, object_id: int) -> None:
        """Execute the kept calls of an object and thaw it, with its component. Raises CannotExecute."""
        self.catch_up(object_id)
        for each in self._component(object_id):
            try:
                with MARKER.blaming(object_id):
                    self._executor.thaw(each)
            except Exception as error:  # Whatever unpickling raises.
                raise _cannot(object_id, "unpickling", f"failed: {told(error)}") from error

    def discard_calls(self, object_id: int) -> int:
        """Drop the kept calls of an object and its component, and return their number."""
        count = 0
        for case in self._component(object_id).values():
            count += case.calls
            case.incident = case.calls = 0
        return count

    def catch_up(self, object_id: int) -> None:
        """Execute the kept calls of an object and its component, which stay frozen. Raises CannotExecute."""
        component = self._component(object_id)
        key = component[object_id].incident if component else 0
        if not key:
            return
        try:
            with MARKER.blaming(object_id):
                self._replay(key, component)
        except Exception as error:  # Whatever unpickling raises.
            count = sum(case.calls for case in component.values())
            why = error.fault.cause if isinstance(error, CannotExecute) else f"failed: {told(error)}"
            raise _cannot(object_id, f"replaying {count} answered calls", why) from error
        self.discard_calls(object_id)

    def _replay(self, key: int, component: dict[int, _Case]) -> None:
        executor, incident = self._executor, self._state.incidents[key]
        verdicts = []
        for verdict in incident.verdicts:
            if verdict.answered_below != key or not verdict.keeps_calls:
                verdicts.append(verdict)
            elif others := tuple(each for each in verdict.objects if each not in component):
                verdicts.append(replace(verdict, objects=others))
        unreadable = {each for each, case in self._state.cases.items() if case.verdict.method == "unpickling"}
        scratch = executor.scratch(incident.snapshot, skip=unreadable - component.keys())
        for each in scratch.unreadable.keys() - component.keys():
            scratch.freeze(each, refuse(_KEPT))
        batches = incident.batches
        for index, batch in enumerate(batches):
            scratch.apply_batch(scratch.next_slot, batch, verdicts)
            for fault in scratch.take_applied().raised:
                if fault.objects[0] in component and has_raised(fault, islice(batches, index, None)) is False:
                    raise CannotExecute(fault)
        existing = set(filter(executor.objects.info, component))
        for each in sorted(
            {min(existing.intersection(scratch.objects.group_of(each)), default=each) for each in existing}
        ):
            info = executor.objects.info(each)
            assert info is not None
            scratch.freeze(each, refuse(_error(info, component[each].verdict, len(component) - 1)))
            executor.adopt(scratch, each)


def _cannot(object_id: int, method: str, cause: str) -> CannotExecute:
    mark(object_id, method)
    return CannotExecute(MARKER.position().fault(cause, is_missing_code=True))


def unreadable_fault(executor: StateMachine) -> CannotExecute:
    """Return the fault of the first object that a snapshot could not restore, and of all with the same reason."""
    reasons = executor.unreadable
    first, reason = next(iter(reasons.items()))
    info = executor.objects.info(first)
    fault = _cannot(first, "unpickling", f"failed: {reason}" + (f", for {named(info)}" if info else "")).fault
    return CannotExecute(replace(fault, objects=tuple(each for each in reasons if reasons[each] == reason)))


def _command_of(entry: Entry) -> Command | None:
    try:
        command: Command = decode_command(entry.command)
    except (ValueError, RecursionError):  # The executor refuses it.
        return None
    return command


def _handles_in(command: Command) -> Iterator[int]:
    """Yield the ids of the objects among a command's arguments, without unpickling these."""
    for pickled in (getattr(command, "args", b""), *getattr(command, "values", ())):
        try:
            if values.plain_arguments(pickled) is not None:
                continue
            last: tuple[Any, ...] = (None, None, None)
            for opcode, argument, _ in pickletools.genops(pickled):
                if opcode.name != "MEMOIZE" and opcode.name != "FRAME":
                    last = (*last[1:], argument if type(argument) is int else opcode.name)
                    if last[1:] == ("TUPLE2", "BINPERSID") and type(last[0]) is int:
                        yield last[0]
        except ValueError:  # The call was refused when it first ran.
            return


def _described(info: ObjectInfo, verdict: Verdict) -> Quarantine:
    return Quarantine(info.object_id, info.name, info.class_name, verdict.method, verdict.cause)


def _error(info: ObjectInfo, verdict: Verdict, others: int) -> Quarantined:
    """Return the error for every call of a quarantined object, and of the ``others`` that share its state."""
    target = "handle" if info.name is None else repr(info.name)
    sharing = f" So are the objects that share state with it ({others})." if others else ""
    calls = ""
    if verdict.keeps_calls:
        calls = " Its data and all answered calls are kept; if a library has changed, put back what is missing."
    elif verdict.answered_below:
        calls = (
            f" The leader changed meanwhile: if the last one answered calls of this object in slots {verdict.slot} to "
            f"{verdict.answered_below - 1}, their changes are undone."
        )
    return Quarantined(
        f"{_described(info, verdict)}{sharing} This call was not executed, or is no longer waiting.{calls} Give it "
        f"fixed code with concoord.upgrade({target}, NewClass), continue from its last good state with "
        f"concoord.resume({target}), or concoord.delete({target})."
    )


def _refusal(verdict: Verdict, command: Command | None) -> Answer:
    """Return the answer to a command at fault that has changed nothing."""
    text = f"{verdict.method} {verdict.cause.rstrip('.')}."
    if isinstance(command, Resume) or verdict.method.startswith("replaying"):
        return refuse(
            Quarantined(
                f"The object stays quarantined: {text} Install what is missing, restart the replicas and try again; "
                f"or use concoord.upgrade or concoord.delete. If answered calls cannot be replayed, "
                f"concoord.resume(..., discard_calls=True) drops them."
            )
        )
    if verdict.is_missing_code:
        return raised(ModuleNotFoundError(f"{text} The call was not executed."))
    return refuse(Quarantined(f"{text} The call was undone, and nothing has changed. Fix the code, and try again."))
