"""Replace an object, a key or a whole family by an earlier state of it, for ``concoord.restore(replace=True)``.

One command does all of it, so every call sees either the old state or the restored one. The restored objects take the
ids of the objects that have their names, which keeps handles valid. If the data cannot be loaded, the replica rolls the
command back, and a fault record refuses it (``quarantine.fault_records``).

The displaced state may be quarantined, so its code never runs. Its callers are told instead: waiting calls fail,
holders get tombstones (``tables.revoked_grants``), and the versions of watches jump.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from concoord_ray.errors import CallCancelled, ConfigurationError, GrantLost, HistoryLost, Quarantined
from concoord_ray.executor.state_machine.core.cancellation import Cancellation
from concoord_ray.executor.state_machine.core.replies import Answer, refuse
from concoord_ray.executor.state_machine.core.sessions import Session
from concoord_ray.executor.state_machine.core.targets import object_id_of
from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.executor.state_machine.effects.outgoing_calls import find_outbox
from concoord_ray.executor.state_machine.lifecycle.object_creation import Creation
from concoord_ray.executor.state_machine.lifecycle.object_deletion import Deletion
from concoord_ray.executor.state_machine.quarantine.quarantine import Quarantines, cannot_execute
from concoord_ray.executor.state_machine.quarantine.quarantine_errors import CALL_IS_RETAINED
from concoord_ray.executor.state_machine.quarantine.quarantine_modes import QuarantineModes
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.answers import raised, value
from concoord_ray.executor.state_machine.tables.groups import Group, Record
from concoord_ray.protocol.callers import DETACHED, IN_TASK, Owner, Scope
from concoord_ray.protocol.commands import Call, MethodFlag, ObjectInfo, named
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.context import CallContext, entered
from concoord_ray.runtime.pickling.interface.state import Reader
from concoord_ray.runtime.primitives import Pin, Primitive, Waiter
from concoord_ray.runtime.safe_repr import summary_of

_REPLACED = "restore() has replaced the object by an earlier state"
_WAIT_ENDED = CallCancelled(f"{_REPLACED} while this call waited in it. The call's changes are gone, so retry it.")
_READ_AGAIN = HistoryLost(f"{_REPLACED}. Call watch() without a version, then read the object's contents again.")
_TOO_LATE = f"{_REPLACED}, which has revoked this grant. Another caller may have had it since. Nothing was released."


class ObjectReplacement:
    """Removes the current state of objects, and loads the restored state in its place."""

    def __init__(
        self,
        state: ReplicatedState,
        effects: LogEffects,
        cancellation: Cancellation,
        creation: Creation,
        deletion: Deletion,
        quarantines: Quarantines,
        modes: QuarantineModes,
    ) -> None:
        self._state = state
        self._effects = effects
        self._cancellation = cancellation
        self._creation = creation
        self._deletion = deletion
        self._quarantines = quarantines
        self._modes = modes

    def refusal_of(self, target: Record, old: Sequence[Record], copy: Record, n_new: int) -> Answer | None:
        """Return why ``copy`` and its keys, ``n_new`` objects in all, cannot replace ``old``; None if they can.

        ``target`` is the object of the copy's name, or the family of a key that has no object now.
        """
        state = self._state
        info = target.info
        old_ids = {record.info.object_id for record in old}
        groups = dict.fromkeys(record.group for record in old)
        linked = [each for group in groups for each in group.objects.values() if each.info.object_id not in old_ids]
        reason = ""
        if info.is_closed:
            reason = "it is partly deleted"
        elif old and (info.is_family, info.ensembles) != (copy.info.is_family, copy.info.ensembles):
            reason = "only one of them is a family, or they have different shards"
        elif not target.may_be_of_class(copy.code.origin):
            reason = f"the saved object is a {copy.code.origin}"
        elif linked:
            reason = f"a Condition or a MultiLock has linked it with {named(linked[0].info)}"
        if reason:
            advice = "Nothing was changed. Restore a copy under another name, with to= (--to)."
            return refuse(ConfigurationError(f"{named(info)}, cannot be replaced: {reason}. {advice}"))
        if self.find_recording_fault(old) is None and any(map(state.quarantines.has_retained_calls, old_ids)):
            advice = "Nothing was changed. First resume it, if necessary with discard_calls=True (--discard-calls)."
            return refuse(Quarantined(f"{named(info)}, has answered calls that it has yet to replay. {advice}"))
        return self._creation.refuse_if_full(n_new - len(old)) if n_new > len(old) else None

    def find_recording_fault(self, records: Iterable[Record]) -> FaultRecord | None:
        """Return the fault for which a replay of the log is retaining the calls of one of these objects, if any."""
        cases = filter(None, (self._state.quarantines.cases.get(record.info.object_id) for record in records))
        return next((case.fault for case in cases if self._quarantines.is_recording(case.incident)), None)

    # The old state.

    def remove(self, old: Sequence[Record], kept_ids: Collection[int], saved_ns: int) -> None:
        """Remove objects, of which ``kept_ids`` are about to be added again with their state of ``saved_ns``."""
        state = self._state
        groups = dict.fromkeys(record.group for record in old)
        member_ids = {object_id for group in groups for object_id in (*group.objects, *group.deleted)}

        def belongs(target: Any) -> bool:
            return object_id_of(target) in member_ids

        for waiter in state.sessions.parked_in(member_ids):
            state.grants.take(waiter.session, waiter.seq)
            self._cancellation.fail_without_hooks((waiter,), self._answer_to(waiter))
        state.timers.remove(belongs)
        holdings, _ = state.sessions.stash(belongs)
        for scope, primitive in holdings:
            self._revoke(scope, primitive, _holders_of(primitive, scope))
        for frozen in filter(None, (group.frozen for group in groups)):
            for scope, primitive in () if frozen.new_ids else frozen.holdings:  # A copy's holders have ended.
                self._revoke(scope, primitive, ())
        for record in old:
            object_id = record.info.object_id
            if object_id in kept_ids:
                self._effects.call_sender.on_deletion(record)  # Cancel its pending acquires of other objects.
                state.checks.forget(object_id)  # Any divergence has ended with its data.
                state.vacate(object_id)
                state.keys.forget_after(object_id, saved_ns)  # A retry must execute a call that is undone.
        self._deletion.delete_idle([record.info.object_id for record in old if record.info.object_id not in kept_ids])
        self._quarantines.drop_ended()

    def _answer_to(self, waiter: Waiter) -> Answer:
        from concoord_ray.objects.watch_history import History  # noqa: PLC0415  # Executors load built-ins on demand.

        info = self._state.objects.info(waiter.object_id)
        if info is not None and info.methods.get(waiter.method, 0) & MethodFlag.AWAITS_LOSS:
            return value(result=True)
        return raised(_READ_AGAIN) if type(waiter.primitive) is History else refuse(_WAIT_ENDED)

    def _revoke(self, scope: Scope, primitive: Primitive, holders: Sequence[Owner]) -> None:
        """Add tombstones for a scope's grants. Without ``holders``, as for an expired grant, any thread may have it."""
        if (info := self._state.objects.info(object_id_of(primitive))) is not None:
            for holder in holders or (Owner(scope.session, f"{IN_TASK}{scope.task}" if scope.task else ""),):
                self._state.revoked_grants.add(info, holder)

    def refuse_if_revoked(self, session: Session, seq: int, command: Call) -> Answer | None:
        """Return GrantLost for the release of a grant that a restore has revoked, and None for any other call."""
        state = self._state
        info = state.objects.info(command.object_id)
        if info is None or not state.revoked_grants.of(info) or not state.objects.is_release(command):
            return None
        if info.methods[command.method] & MethodFlag.BY_RECEIPT:  # The receipt itself shows whether it is late.
            return None
        caller = CallContext(self._effects, session.id, seq, command.owner, command.object_id, command).owner
        held = (each for each in session.holdings.get(caller.scope, ()) if each.object_id == command.object_id)
        live = [holder for primitive in held for holder in _holders_of(primitive, caller.scope)]
        return raised(GrantLost(_TOO_LATE)) if state.revoked_grants.consume(info, caller, live) else None

    # The restored state.

    def retain(self, object_ids: Sequence[int], fault: FaultRecord) -> None:
        """Leave restored objects frozen among retained calls. The replay of those calls executes the restore too."""
        self._quarantines.freeze_together(object_ids, fault)
        for object_id in object_ids:
            self._modes.freeze(object_id, refuse(CALL_IS_RETAINED))
        self._state.quarantines.count_call(object_ids[0])

    def start(self, groups: Sequence[Group], displaced: Displaced, blamed_id: int) -> None:
        """Load restored groups that are in the table, and let them run. Raises CannotExecute."""
        state = self._state
        reader = Reader(state.objects.library, self._effects)
        try:
            with MARKER.blaming(blamed_id):
                for group in groups:
                    reader.load_into_group(group)
                    self._restart_histories(group.first_id, reader.copied, displaced.watched)
                    self._thaw(group, displaced)
                for info in displaced.watched.values():
                    self._recreate_if_removed(info)
        except Exception as error:  # Whatever unpickling raises.
            cause = f"failed: {summary_of(error)}"
            raise cannot_execute(blamed_id, FaultKind.UNPICKLING, "unpickling", cause) from error
        self._quarantines.drop_ended()

    def _thaw(self, group: Group, displaced: Displaced) -> None:
        """Let a loaded group run, without the holders that it had, and without the calls that have ended since."""
        assert group.frozen is not None
        pins = [alarm for alarm in group.frozen.alarms if type(alarm) is Pin]
        self._modes.thaw(group.first_id)
        with entered(self._effects.system_context()):
            for pin in pins:
                pin.primitive._release_scope(DETACHED.scope)
        for object_id, record in group.objects.items():
            self._effects.outgoing.fail_ended_calls(record, displaced.open_calls.get(object_id, ()))
            self._effects.recorder.record_run(object_id, "restore")  # For divergence checks.

    def _restart_histories(self, object_id: int, values: Iterable[Any], watched: Collection[int]) -> None:
        """End the earlier watches of the containers among an object's values."""
        from concoord_ray.objects.watch_history import Watchable  # noqa: PLC0415

        for each in values:
            if issubclass(type(each), Watchable) and (each._history or object_id in watched):
                with entered(CallContext(self._effects, 0, 0, "", object_id)):
                    each._restart_history()

    def _recreate_if_removed(self, info: ObjectInfo) -> None:
        """Give a watched key that the saved family lacks a new object. A later one would reuse the watch's versions."""
        state = self._state
        family = state.objects.record(info.family)
        if family is None or not family.code.is_builtin or state.objects.find(info.name or "") is not None:
            return
        context = CallContext(self._effects, 0, 0, "", info.object_id)
        if state.constructors.create_keyed(context, family, info.key_text) is not None:
            state.delete_object(info.object_id)  # The key's next call gets the constructor's error.
            return
        self._restart_histories(info.object_id, [state.objects[info.object_id].instance], (info.object_id,))
        state.touched.mark(info.object_id)


class Displaced(NamedTuple):
    """The watchers and open calls of the state that a restore replaces, by object id."""

    #: The objects that may have watchers.
    watched: Mapping[int, ObjectInfo]
    #: The ids of the calls of Ray whose results are still to come.
    open_calls: Mapping[int, Collection[str]]

    @classmethod
    def of(cls, old: Sequence[Record]) -> Displaced:
        """Describe these objects. Only some replicas may have loaded a frozen object, so its data are not read."""
        running = (record for record in old if record.group.is_running)
        return cls(
            watched={record.info.object_id: record.info for record in old if _may_be_watched(record)},
            open_calls={record.info.object_id: {call.id for call in find_outbox(record) or ()} for record in running},
        )


def _may_be_watched(record: Record) -> bool:
    """Return whether an object, or a container in one of its attributes, records its changes."""
    from concoord_ray.objects.watch_history import Watchable  # noqa: PLC0415

    if not record.group.is_running:
        return True
    instance = record.instance
    attributes = object.__getattribute__(instance, "__dict__") if type(instance).__dictoffset__ else {}
    return any(issubclass(type(each), Watchable) and each._history for each in (instance, *attributes.values()))


def _holders_of(primitive: Primitive, scope: Scope) -> list[Owner]:
    """Return the holder of each of a primitive's live grants in a scope."""
    _, grants = primitive._held()
    return [grant.owner for grant in grants if grant.owner.scope == scope]
