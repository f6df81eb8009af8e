"""Quarantine: apply the fault records in the log to the replicated state, and resume objects (Rules R21 and R22).

A fault record takes effect just before the entry at fault. It has the mildest of these effects that avoids the fault:

- Caches lose the results that no snapshot can hold (``tables.group_data``).
- Only that entry is refused, if it creates, upgrades or resumes an object, or brings a class that is not installed.
- The object is suspended, if its code has crashed or hung. The rollback has left the state of its group good.
- The object's group is frozen, if the group's state cannot be saved, loaded or replayed.

A fault may also appear when the log is *replayed*, for example after a library has changed: a call crashes, raises, or
leaves another reply and state. The calls that this fault stops were answered long ago, and must not be lost. These
**kept calls** are stored in an **incident**: a snapshot from before the first fault, and the log up to the last slot
that may have been answered. Resuming an object replays that log in a temporary state machine, with the timers, sessions
and cancellations of that time, and copies the object from there. Upgrading the object does the same, with the new class
from the slot of the fault on. Both fail if the result contradicts the callers again, unless the upgrade is forced.
"""

from __future__ import annotations

import pickletools
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from concoord_ray.errors import OutcomeUnknown, Quarantined
from concoord_ray.pickling import values
from concoord_ray.pickling.state import named
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import (
    AFTER_ENTRIES,
    BEFORE_ENTRIES,
    Batch,
    Call,
    Command,
    Construct,
    Create,
    DiscardCalls,
    Entry,
    FaultKind,
    FaultRecord,
    ObjectInfo,
    Quarantine,
    Resume,
    Upgrade,
    encode_message,
    has_raised,
    is_repaired,
)
from concoord_ray.protocol.copy_chain import CopyChain, CopyPlan
from concoord_ray.protocol.decoding import command_of
from concoord_ray.protocol.execution_marker import MARKER, mark
from concoord_ray.protocol.executor_results import Applied
from concoord_ray.protocol.family_keys import split_name
from concoord_ray.runtime.safe_repr import summary_of
from concoord_ray.state_machine import snapshot
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.divergence_checks import differences, note_run
from concoord_ray.state_machine.quarantine_modes import (
    adopt,
    freeze,
    is_frozen,
    is_suspended,
    keep_release,
    suspend,
    thaw,
)
from concoord_ray.state_machine.state import Incident, QuarantineCase, QuarantineState, ReplicatedState
from concoord_ray.state_machine.tables.answers import Answer, no_such_id, raised, refuse, value
from concoord_ray.state_machine.tables.group_data import Writer
from concoord_ray.state_machine.tables.groups import Group, Record, object_id_of
from concoord_ray.state_machine.tables.object_table import ObjectTable
from concoord_ray.state_machine.tables.upgrade import upgrade_objects

#: The commands that run code of an existing object, or change its quarantine.
_ON_OBJECT = (Call, Construct, Upgrade, Resume, DiscardCalls)
#: The kinds of fault that would recur if only one object were suspended, so that its whole group must be frozen.
_OF_GROUP = (FaultKind.PICKLING, FaultKind.UNPICKLING, FaultKind.HOOK, FaultKind.REPLY)
_KEPT = OutcomeUnknown(
    "The object was quarantined while the log was replayed. This call is kept, and takes effect when the object is "
    "resumed or upgraded: do not repeat it."
)
_OTHER_REPLIES = (
    "If a library has changed, put it back. To go on although callers were told something else, use "
    'concoord.upgrade(..., force=True); and give a class whose calls cannot be repeated replicate="state".'
)
#: Objects whose finalizers crash or hang. This list keeps them alive, so that the finalizers never run.
_never_finalized: list[Any] = []


class CannotExecute(Exception):
    """This replica cannot execute the current slot, because it lacks code or data.

    The error is not sent to a caller as an answer, because other replicas may have what this replica lacks.
    """

    def __init__(self, fault: FaultRecord) -> None:
        super().__init__(fault.cause)
        self.fault = fault


class TemporaryMachine(Protocol):
    """A temporary state machine that replays a stored part of the log (an ``Incident``) when an object is resumed."""

    calls: Calls

    def apply_batch(self, slot: int, batch: Batch, fault_records: Sequence[FaultRecord], plan: CopyPlan | None) -> None:
        """Execute one slot."""

    def take_applied(self) -> Applied:
        """Return the results of the slots applied since the last call."""


class Quarantines:
    """Quarantines the objects of one state machine, and resumes them."""

    def __init__(self, calls: Calls, new_temporary: Callable[[bytes, Collection[int]], TemporaryMachine]) -> None:
        """``new_temporary`` restores a snapshot in a new state machine, without loading the given objects."""
        self._calls = calls
        self._new_temporary = new_temporary
        #: ``enforce`` sets these for the next entry. ``_refusal`` is the entry's answer if a fault record refuses the
        #: entry. ``_creation_at_fault`` is the fault record if it blames an object that the entry is about to create.
        self._refusal: Answer | None = None
        self._creation_at_fault: FaultRecord | None = None

    @property
    def _state(self) -> QuarantineState:
        return self._calls.state.quarantines

    @property
    def _objects(self) -> ObjectTable:
        return self._calls.state.objects

    def listed(self) -> tuple[Quarantine, ...]:
        """Return the quarantined objects."""
        found = ((self._objects.info(each), case) for each, case in self._state.cases.items())
        return tuple(_described(info, case.fault) for info, case in found if info is not None)

    def has_kept_calls(self, object_id: int) -> bool:
        """Return whether a quarantined object has answered calls that it has yet to replay.

        Such an object must not be garbage collected, because those calls may store it in another object.
        """
        case = self._state.cases.get(object_id)
        return case is not None and case.incident != 0

    def tidy(self) -> None:
        """Drop the ``QuarantineCase`` of each deleted or thawed object, and each ``Incident`` that no object needs."""
        state = self._state
        ended = {each for each in state.cases if not self._is_quarantined(each)}
        waiting = {case.component for each, case in state.cases.items() if case.incident and each not in ended}
        for each in ended:
            # The case stays while another object of the same component has kept calls to replay.
            if state.cases[each].component not in waiting:
                del state.cases[each]
        needed = {case.incident for case in state.cases.values()}
        state.incidents = {
            key: each for key, each in state.incidents.items() if key in needed or self._is_recording(key)
        }
        if ended:
            self._calls.applied.quarantined = self.listed()

    def _is_quarantined(self, object_id: int) -> bool:
        exists = self._objects.record(object_id) is not None
        return exists and (is_frozen(self._calls, object_id) or is_suspended(self._calls, object_id))

    # Fault records.

    def begin_slot(self, batch: Batch, fault_records: Sequence[FaultRecord]) -> None:
        """Append a slot's batch, and the records of faults in that slot, to each ``Incident`` that covers the slot.

        A fault record with ``keeps_calls`` opens an incident. Incidents that end at this slot are closed.
        """
        incidents = self._state.incidents
        for fault in fault_records:
            if fault.keeps_calls and fault.answered_below not in incidents:
                incidents[fault.answered_below] = Incident(self._snapshot(fault_records))
        for key in filter(self._is_recording, incidents):
            incidents[key].batches.append(replace(batch, fault_records=()))
            incidents[key].fault_records += fault_records
        if self._calls.state.next_slot in incidents:
            self._close(self._calls.state.next_slot)
        self._state.pending += fault_records

    def end_slot(self, logged: Iterable[FaultRecord]) -> bool:
        """Handle ``logged``, the fault records in this slot's batch. Returns whether one of them came too late.

        Usually a fault record was applied at the earlier slot of its fault, and now only leaves
        ``QuarantineState.pending``. A fault record is too late if this replica executed the slot of the fault without
        knowing the fault record. Such a fault record is applied now, to the present state.
        """
        is_late = False
        for fault in logged:
            if fault in self._state.pending:
                self._state.pending.remove(fault)
            else:
                is_late = True
                cause = f"{fault.cause} on other replicas; this state has the calls that they refused"
                self.enforce([replace(fault, cause=cause, answered_below=0, keeps_calls=False)], None)
        return is_late

    def enforce(self, fault_records: Iterable[FaultRecord], entry: Entry | None) -> None:
        """Apply the fault records about the entry that executes next. ``entry`` is None for a slot's timers or digests.

        Fault records that freeze a group are applied first, because suspending an object runs hooks of primitives, and
        one of the fault records may blame those hooks.

        If one fault record has refused the entry's command, a second fault record about that entry quarantines its
        objects. The command no longer runs, so the second fault must come from handling the entry's acknowledgements.
        """
        objects = self._objects
        for fault in sorted(fault_records, key=_costs_group, reverse=True):
            command = None if entry is None else command_of(entry)
            if type(command) is Call:
                command = replace(command, object_id=self._calls.state.keyed_objects.target_of(command))
            is_own = isinstance(command, _ON_OBJECT) and command.object_id in objects.ids_in_group(fault.objects[0])
            may_refuse = is_own and self._refusal is None and not fault.keeps_calls
            n_ids = len(getattr(command, "family_keys", ())) + isinstance(command, Create)
            if fault.kind is FaultKind.CACHE:
                self._sweep(fault.objects)
            elif len(fault.objects) == 1 and 0 <= fault.objects[0] - objects.next_id < n_ids:
                self._creation_at_fault = fault
            elif may_refuse and (fault.is_missing_code or type(command) is not Call):
                self._refusal = _refusal(fault, command)
            else:
                for object_id in fault.objects:
                    self._quarantine(object_id, fault, command)

    def _sweep(self, object_ids: Iterable[int]) -> None:
        """Drop what no snapshot can hold from the caches, tasks and timers in the groups of these objects."""
        state = self._calls.state
        timers: dict[Group | None, list[Any]] = {}
        for timer in state.timers.live():
            timers.setdefault(state.objects.group(object_id_of(timer)), []).append(timer)
        writer = Writer(state.objects.library, self._calls)
        for group in filter(None, map(state.objects.group, object_ids)):
            writer.sweep(group, timers.get(group, ()))

    def end_entry(self) -> None:
        """Forget what ``enforce`` has decided about the entry that was executed."""
        self._refusal = self._creation_at_fault = None

    def intercept(self, entry: Entry, command: Command) -> Answer | None:
        """Return the answer to a command that must not execute now, or None if it may execute.

        A command does not execute if a fault record refuses it, or if it is kept to be replayed when its object is
        resumed.
        """
        objects = self._objects
        fault = self._creation_at_fault
        if fault is not None and not fault.keeps_calls:
            objects.next_id += 1
            return _refusal(fault, command)
        if self._refusal is not None or not any(map(self._is_recording, self._state.incidents)):
            return self._refusal
        if not isinstance(command, (Create, *_ON_OBJECT)) or (
            type(command) is Create and objects.find(command.name or "")
        ):
            return None
        keyed_objects = self._calls.state.keyed_objects
        records = [keyed_objects.find(key) for key in getattr(command, "family_keys", ())]
        records += keyed_objects.with_members(command.object_id) if type(command) is Upgrade else ()
        involved = [*_handles_in(command), *(each.info.object_id for each in records if each is not None)]
        involved += () if isinstance(command, Create) else (command.object_id,)
        cases = self._state.cases
        kept = [cases[each] for each in involved if each in cases and self._is_recording(cases[each].incident)]
        if fault is None and not kept:
            return None
        if isinstance(command, Create):
            involved.append(self._calls.state.constructors.reserve(command))
            if command.ends_with is not None:
                self._calls.state.non_detached[involved[-1]] = entry.session, command.ends_with
        elif isinstance(command, Construct):
            objects.next_id += 1  # It used up an id when it first ran, and later objects must get the same ids again.
        fault = fault or kept[0].fault
        self._keep_call([each for each in involved if objects.info(each)], fault)
        if type(command) is Call and not self._is_blamed(command, fault):
            keep_release(self._calls, entry.session, entry.seq, command, is_in_incident=True)
        return refuse(_KEPT)

    def intercept_creation(self, family: Record, key_text: str, object_id: int) -> Answer | None:
        """Return a command's refusal if a fault record blames the object that it would create for a key, else None.

        If the command has to be kept instead, add that object without running its constructor, and quarantine it
        together with its family. ``intercept`` then keeps the command.
        """
        fault = self._creation_at_fault
        case = self._state.cases.get(family.info.object_id)
        if fault is not None and fault.objects == (object_id,):
            self._creation_at_fault = None
            if not fault.keeps_calls:
                return _refusal(fault, None)
        elif case is not None and self._is_recording(case.incident):
            fault = case.fault
        else:
            return None
        self._calls.state.keyed_objects.add(object_id, family, key_text).group.data = ChunkedBytes()
        self._join((family.info.object_id, object_id), fault)
        return None

    def begin(self, fault: FaultRecord) -> None:
        """Freeze the groups of ``fault.objects`` for a command such as ``Reinstate``, although nothing has failed.

        They are resumed together.
        """
        self._join(fault.objects, fault)

    def _quarantine(self, object_id: int, fault: FaultRecord, command: Command | None) -> None:
        """Apply a fault record to one object, which may be deleted. ``command`` is that of the entry at fault."""
        group = self._objects.group(object_id)
        record = self._objects.record(object_id)
        if fault.kind is FaultKind.FINALIZER or group is None:
            _never_finalized.extend(each.instance for each in (() if group is None else group.objects.values()))
            _never_finalized.extend(target for target in self._calls.inbound.all() if object_id_of(target) == object_id)
        if group is None:
            return
        if _costs_group(fault) or group.frozen is not None or (record is None and fault.entry != BEFORE_ENTRIES):
            self._freeze(object_id, fault)
        elif self._calls.state.unreadable:
            raise unreadable_fault(self._calls.state)
        elif record is None:  # The object is deleted, so only its timers still run.
            self._calls.cancel_timers_of(object_id)
        else:
            self._suspend(record, fault, command)

    def _suspend(self, record: Record, fault: FaultRecord, command: Command | None) -> None:
        info = record.info
        before = record.suspension
        runs_releases = before is None or before.runs_releases
        if type(command) is Call and command.object_id == info.object_id and self._objects.gives_back(command):
            # The fault may lie in a guarded call that the release has woken, so releases go on unless the fault record
            # names the release. If the release is at fault after all, a second fault record follows and stops them.
            runs_releases = before is None and not self._is_blamed(command, fault)
        self._state.cases[info.object_id] = QuarantineCase(replace(fault, objects=()), component=info.object_id)
        suspend(self._calls, record, refuse(_error(info, fault, 0)), runs_releases=runs_releases)

    def _is_blamed(self, call: Call, fault: FaultRecord) -> bool:
        return fault.method == f"{self._objects.class_name(call.object_id)}.{call.method}"

    def _freeze(self, object_id: int, fault: FaultRecord) -> None:
        cases = self._state.cases
        members = self._objects.ids_in_group(object_id)
        known = cases.get(members[0]) if is_frozen(self._calls, object_id) else None
        if known is not None and (self._is_recording(known.incident) or not fault.keeps_calls):
            return
        incident = fault.answered_below if fault.keeps_calls else 0
        for each in members:
            cases[each] = QuarantineCase(replace(fault, objects=()), incident, component=object_id)
        info = self._objects.info(object_id) or self._objects.info(members[0])
        assert info is not None
        freeze(self._calls, object_id, refuse(_error(info, fault, len(members) - 1)))

    # Incidents.

    def _is_recording(self, incident: int) -> bool:
        return self._calls.state.next_slot < incident

    def _snapshot(self, fault_records: Sequence[FaultRecord]) -> bytes:
        """Take a snapshot without the objects whose pickling may crash or hang."""
        blamed = [*fault_records, *(replace(case.fault, objects=(each,)) for each, case in self._state.cases.items())]
        omit = [each for each in blamed if each.kind is FaultKind.PICKLING and each.method != snapshot.REFUSED]
        return bytes(snapshot.write(self._calls.state, self._calls, omit=omit).data)

    def _keep_call(self, involved: Sequence[int], fault: FaultRecord) -> None:
        """Record a call that is kept for a later replay, and quarantine all objects that it involves.

        The call may have changed any of them, so they get the same ``QuarantineCase.component`` and resume together.
        """
        self._join(involved, fault)
        self._state.cases[involved[-1]].calls += 1

    def _join(self, involved: Sequence[int], fault: FaultRecord) -> None:
        """Freeze objects, and put them into one component."""
        cases = self._state.cases
        for each in involved:
            self._freeze(each, fault)
        components = {cases[each].component for each in involved}
        for case in cases.values() if len(components) > 1 else ():
            if case.component in components:
                case.component = min(components)

    def _close(self, incident: int) -> None:
        """Stop adding slots to an ``Incident``, and detach it from the objects that have nothing to replay or check."""
        cases = [case for case in self._state.cases.values() if case.incident == incident]
        called = {case.component for case in cases if case.calls or case.fault.kind is FaultKind.REPLY}
        for case in cases:
            if case.component not in called:
                case.incident = 0
        self.tidy()

    def _component(self, object_id: int) -> dict[int, QuarantineCase]:
        cases = self._state.cases
        own = cases.get(object_id)
        return {} if own is None else {each: case for each, case in cases.items() if case.component == own.component}

    # Ending a quarantine.

    def resume(self, object_id: int) -> Answer:
        """End an object's quarantine: replay the calls that were kept for it, and thaw it. Raises CannotExecute.

        All objects with the same ``QuarantineCase.component`` are resumed with it.
        """
        if self._objects.info(object_id) is None:
            return no_such_id(object_id)
        self._catch_up(object_id, None)
        self._thaw(object_id, component := self._component(object_id))
        for each in component:  # Each replica has replayed the kept calls by itself.
            note_run(self._calls.state, each, "resume", self._calls.marker.entry)
        return value(None)

    def upgrade(self, records: Sequence[Record], command: Upgrade) -> Answer | None:
        """Give objects another class, replay their kept calls with that class, and end their quarantine.

        If the upgrade raises, the error is returned. Nothing has changed then, except that objects of a family may have
        replayed their kept calls. Raises CannotExecute.

        The group may be frozen because another of its objects could not be pickled. After the upgrade that other object
        has None in place of the unpicklable value, so it stays suspended until it is itself upgraded or resumed.
        """
        by_id = {record.info.object_id: record for record in records}
        cases = self._state.cases
        quarantined = list(filter(self._is_quarantined, by_id))
        frozen = [cases[each] for each in quarantined if each in cases and by_id[each].group.frozen is not None]
        replayed = dict.fromkeys(filter(self.has_kept_calls, quarantined))
        for each in filter(self.has_kept_calls, replayed):  # One replay covers a whole component.
            if (error := self._catch_up(each, command)) is not None:
                return error
        successors = (self._objects.find(by_id[each].info.name or "") for each in replayed)
        quarantined += (each.object_id for each in successors if each is not None and each.object_id not in by_id)
        rest = [self._objects[each] for each in by_id if each not in replayed]
        for group in (record.group for record in rest):
            if group.data is not None and not len(group.data):  # Other replicas may still have the object in memory.
                why = f"failed: its data are missing. {group.gap}"
                raise _cannot(command.object_id, FaultKind.REPLAY, "unpickling", why)
        if rest and (error := upgrade_objects(self._objects, self._calls.own_context(), rest, command)) is not None:
            return error
        self._thaw(command.object_id, quarantined)
        for case in frozen:
            spoilt = None if case.component in by_id else self._objects.record(case.component)
            if spoilt is not None and case.fault.method == snapshot.REFUSED:
                self._suspend(spoilt, case.fault, None)
                self._calls.applied.quarantined = self.listed()
        return None

    def _thaw(self, blamed: int, object_ids: Iterable[int]) -> None:
        for each in object_ids:
            try:
                with MARKER.blaming(blamed):
                    thaw(self._calls, each)
            except Exception as error:  # Whatever unpickling raises.
                raise _cannot(blamed, FaultKind.UNPICKLING, "unpickling", f"failed: {summary_of(error)}") from error
        self.tidy()

    def discard_calls(self, object_id: int) -> int:
        """Drop the calls that a quarantined object has yet to replay, and return their number.

        This covers all objects with the same ``QuarantineCase.component``.
        """
        count = 0
        for case in self._component(object_id).values():
            count += case.calls
            case.incident = case.calls = 0
        return count

    def _catch_up(self, object_id: int, upgrade: Upgrade | None) -> Answer | None:
        """Replay the calls that were kept for a quarantined object, but leave it frozen. Raises CannotExecute.

        This covers all objects with the same ``QuarantineCase.component``. Returns the error if ``upgrade`` raises.
        """
        component = self._component(object_id)
        key = component[object_id].incident if component else 0
        if not key:
            return None
        try:
            with MARKER.blaming(object_id):
                if (failure := self._replay(object_id, component, upgrade)) is not None:
                    return failure
        except Exception as error:  # Whatever unpickling raises.
            count = sum(case.calls for case in component.values())
            why = error.fault.cause if isinstance(error, CannotExecute) else f"failed: {summary_of(error)}"
            raise _cannot(object_id, FaultKind.REPLAY, f"replaying {count} answered calls", why) from error
        self.discard_calls(object_id)
        return None

    def _replay(self, object_id: int, component: dict[int, QuarantineCase], upgrade: Upgrade | None) -> Answer | None:
        """Replay a component's incident in a temporary state machine, and copy the component's objects from there.

        Returns the error if ``upgrade`` raises. After any error this state machine is as it was.
        """
        key = component[object_id].incident
        incident = self._state.incidents[key]
        unreadable = {each for each, case in self._state.cases.items() if case.fault.kind is FaultKind.UNPICKLING}
        temporary = self._new_temporary(incident.snapshot, unreadable - component.keys())
        in_force = list(self._still_in_force(key, component))
        names = {info.name for info in map(self._objects.info, component) if info is not None and info.key_text}
        replay = _IncidentReplay(temporary, incident.batches, in_force, component, names)
        if upgrade is None:
            replay.run()
        else:
            lifted = (each for each in incident.fault_records if object_id in each.objects and each not in in_force)
            if (error := replay.run_with_upgrade(upgrade, next(lifted, component[object_id].fault))) is not None:
                return error
        self._replace_expired(component, temporary.calls.state.objects)
        existing = set(filter(self._objects.info, component))
        group_of = temporary.calls.state.objects.ids_in_group
        one_of_each_group = {min(existing.intersection(group_of(each)), default=each) for each in existing}
        for each in sorted(one_of_each_group):
            error_of_calls = _error(self._objects[each].info, component[each].fault, len(component) - 1)
            freeze(temporary.calls, each, refuse(error_of_calls))
            adopt(self._calls, temporary.calls, each)
        return None

    def _replace_expired(self, component: dict[int, QuarantineCase], replayed: ObjectTable) -> None:
        """Delete the objects of keys that have expired among the kept calls. Their next objects take their place."""
        state = self._calls.state
        objects = self._objects
        for info in list(filter(None, map(objects.info, component))):
            if not info.key_text or replayed.info(info.object_id) is not None:
                continue
            state.delete_object(info.object_id)
            state.keys.forget([info.object_id])
            if info.family in state.rounds:
                state.rounds[info.family].called.pop(info.object_id, None)
            if (new := replayed.find(info.name or "")) is not None:
                successor = state.keyed_objects.add(new.object_id, objects[info.family], info.key_text)
                successor.group.data = ChunkedBytes()
                component[new.object_id] = self._state.cases[new.object_id] = replace(component[info.object_id])
                freeze(self._calls, new.object_id, refuse(_KEPT))

    def _still_in_force(self, key: int, component: Collection[int]) -> Iterator[FaultRecord]:
        """Yield an incident's fault records, except as far as they keep the calls of ``component`` from running."""
        for fault in self._state.incidents[key].fault_records:
            # A replica that could not roll back to the first fault record may have added another, which ends later.
            if not fault.keeps_calls or fault.answered_below < key:
                yield fault
            elif others := tuple(each for each in fault.objects if each not in component):
                yield replace(fault, objects=others)


class _IncidentReplay:
    """Executes the slots of an ``Incident`` in a temporary state machine, this time with one component's kept calls.

    The real state machine has gone on without those calls, so the two meet again only at the resume::

                    first fault                  last slot that may         resume
                         │                       have been answered         or upgrade
        real       ──────┼─ the objects are frozen, ────┼──── their calls ─────┼──────▶
                         │  and their calls are kept    │     are refused      ▲
                      snapshot                          │                      │ the objects
                         ▼                              │                      │ are copied
        temporary        ●─ the same slots, ────────────●──────────────────────┘
                            and the kept calls run

    Everything else that the temporary state machine computes is thrown away, its replies too.
    """

    def __init__(
        self,
        temporary: TemporaryMachine,
        batches: Iterable[Batch],
        fault_records: Sequence[FaultRecord],
        component: dict[int, QuarantineCase],
        key_names: Collection[str | None],
    ) -> None:
        self._temporary = temporary
        self._state = state = temporary.calls.state
        self._remaining = deque(batches)
        self._fault_records = fault_records
        self._component = state.keyed_objects.pinned = component
        self._key_names = key_names
        self._checks_replies = True
        chain = CopyChain()
        for slot, batch in enumerate(self._remaining, state.next_slot):
            chain.add(slot, batch)
        end_slot = state.next_slot + len(self._remaining)
        self._plan = CopyPlan(list(chain.after(state.last_copy, end_slot)), end_slot)
        for each in state.unreadable.keys() - component.keys():
            freeze(temporary.calls, each, refuse(_KEPT))

    def run(self) -> None:
        """Replay the remaining slots. Raises CannotExecute if the result contradicts what callers were told."""
        while self._remaining:
            self._step()
        for fault in differences(self._state) if self._checks_replies else ():
            if fault.kind is FaultKind.REPLY and self._is_replayed(fault.objects[0]):
                raise CannotExecute(replace(fault, cause=f"failed: {fault.method} {fault.cause}. {_OTHER_REPLIES}"))

    def run_with_upgrade(self, upgrade: Upgrade, fault: FaultRecord) -> Answer | None:
        """Replay the slots, and upgrade the object just before the slot of ``fault``. Returns the upgrade's error.

        If the object does not exist by then, the upgrade comes as soon as it does. If the command at fault is a
        ``Create``, it constructs the new class instead of the faulty one.
        """
        state = self._state
        objects = self._state.objects
        remaining = self._remaining
        faulty = None
        self._checks_replies = not upgrade.force
        while remaining and state.next_slot < fault.slot:
            self._step()
        entries = list(remaining[0].entries) if remaining and state.next_slot == fault.slot else []
        if fault.objects and 0 <= fault.entry < len(entries):
            faulty = command_of(entries[fault.entry])
        if isinstance(faulty, Create) and objects.record(upgrade.object_id) is None:
            new = {name: getattr(upgrade, name) for name in ("class_name", "cls", "methods", "about")}
            creation = replace(faulty, class_id=upgrade.about.class_id, **new)
            entries[fault.entry] = replace(entries[fault.entry], command=encode_message(creation))
            remaining[0] = replace(remaining[0], entries=tuple(entries))
        while (record := objects.record(upgrade.object_id)) is None:
            if not remaining:
                raise ValueError("its constructor has failed")
            self._step()
        # The objects for keys that stay frozen here are not needed: they have their own replay, or no kept calls.
        members = self._state.keyed_objects.with_members(upgrade.object_id)
        needed = [member for member in members if member is record or member.group.frozen is None]
        if (error := upgrade_objects(objects, self._temporary.calls.own_context(), needed, upgrade)) is not None:
            return error
        if isinstance(faulty, (Create, Upgrade)):  # So that a replayed upgrade to the faulty class does nothing.
            record.past_classes += ((faulty.about.class_id, ""),)
        for member in (member for group in dict.fromkeys(each.group for each in needed) for member in group.objects):
            state.unreadable.pop(member, None)
        self.run()
        if record.info.about.class_id != upgrade.about.class_id:
            raise ValueError("another upgrade is among them, so resume the object before you upgrade it")
        return None

    def _is_replayed(self, object_id: int) -> bool:
        """Return whether an object is in the component, or is the next object of one of its keys."""
        info = self._state.objects.info(object_id)
        return object_id in self._component or (info is not None and info.name in self._key_names)

    def _step(self) -> None:
        """Execute the next slot. Raises CannotExecute if a kept call raises that had returned."""
        plan = self._plan if self._checks_replies else None  # The copies have the state of the old class.
        self._temporary.apply_batch(self._state.next_slot, self._remaining[0], self._fault_records, plan)
        applied = self._temporary.take_applied()
        for fault in applied.raised:
            is_unexpected = self._is_replayed(fault.objects[0]) and has_raised(fault, self._remaining) is False
            if is_unexpected and not is_repaired(fault, plan.copies if plan else ()):
                raise CannotExecute(fault)
        self._remaining.popleft()


def _costs_group(fault: FaultRecord) -> bool:
    """Return whether a fault record freezes the whole group of an object, instead of suspending the object."""
    is_in_copy = (fault.entry, fault.method) == (AFTER_ENTRIES, "__setstate__")  # Loading a copy has crashed or hung.
    return fault.keeps_calls or fault.source is not None or fault.kind in _OF_GROUP or is_in_copy


def _cannot(object_id: int, kind: FaultKind, method: str, cause: str) -> CannotExecute:
    mark(object_id, method, kind)
    return CannotExecute(MARKER.position().fault(cause, is_missing_code=True))


def unreadable_fault(state: ReplicatedState) -> CannotExecute:
    """Return one fault for the first object in ``state.unreadable`` and all others that have the same reason."""
    reasons = state.unreadable
    first, reason = next(iter(reasons.items()))
    info = state.objects.info(first)
    fault = _cannot(
        first, FaultKind.UNPICKLING, "unpickling", f"failed: {reason}" + (f", for {named(info)}" if info else "")
    ).fault
    return CannotExecute(replace(fault, objects=tuple(each for each in reasons if reasons[each] == reason)))


def _handles_in(command: Command) -> Iterator[int]:
    """Yield the ids of the objects among a command's arguments, without unpickling the arguments."""
    for pickled in (getattr(command, "args", b""), *getattr(command, "values", ())):
        try:
            if values.plain_arguments(pickled) is not None:
                continue
            last: tuple[Any, ...] = (None, None, None)
            for opcode, argument, _ in pickletools.genops(bytes(pickled)):  # Large arguments are a memoryview.
                if opcode.name != "MEMOIZE" and opcode.name != "FRAME":
                    last = (*last[1:], argument if type(argument) is int else opcode.name)
                    if last[1:] == ("TUPLE2", "BINPERSID") and type(last[0]) is int:
                        yield last[0]
        except ValueError:  # The call was refused when it first ran.
            return


def _described(info: ObjectInfo, fault: FaultRecord) -> Quarantine:
    return Quarantine(info.object_id, info.name, info.class_name, fault.method, fault.cause)


def _error(info: ObjectInfo, fault: FaultRecord, others: int) -> Quarantined:
    """Return the error that calls of a quarantined object get. ``others`` counts the objects that share its state."""
    target = "handle" if info.name is None else repr(info.name)
    upgraded = repr(split_name(info.name or "")[0]) if info.key_text else target
    sharing = (
        f" So are the objects that may share state with it ({others}): passing one object to a method of another joins "
        f"them into a group for good. If you delete this one, resume any of the others."
    ) * bool(others)
    calls = ""
    if fault.kind is FaultKind.REPLY:
        calls = f" All answered calls are kept. {_OTHER_REPLIES}"
    elif fault.keeps_calls:
        calls = " Its data and all answered calls are kept; if a library has changed, put back what is missing."
    elif fault.method == snapshot.REFUSED:
        calls = " After an upgrade of any object in its group, it has None in place of a generator, a file or the like."
    elif fault.answered_below:
        calls = (
            f" The leader changed meanwhile: if the last one answered calls of this object in slots {fault.slot} to "
            f"{fault.answered_below - 1}, their changes are undone."
        )
    return Quarantined(
        f"{_described(info, fault)}{sharing} This call was not executed, or is no longer waiting.{calls} Give it "
        f"fixed code with concoord.upgrade({upgraded}, NewClass), continue from its last good state with "
        f"concoord.resume({target}), or concoord.delete({target})."
    )


def _refusal(fault: FaultRecord, command: Command | None) -> Answer:
    """Return the answer to a command that a fault record refuses without quarantining anything."""
    text = f"{fault.method} {fault.cause.rstrip('.')}."
    if isinstance(command, Resume) or fault.kind is FaultKind.REPLAY:
        return refuse(
            Quarantined(
                f"The object stays quarantined: {text} Install what is missing, restart the replicas and try again; "
                f"or use concoord.upgrade or concoord.delete. If answered calls cannot be replayed, "
                f"concoord.resume(..., discard_calls=True) drops them."
            )
        )
    if fault.is_missing_code:
        return raised(ModuleNotFoundError(f"{text} The call was not executed."))
    return refuse(Quarantined(f"{text} The call was undone, and nothing has changed. Fix the code, and try again."))
