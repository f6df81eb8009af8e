"""Execute the commands that create, replace, upgrade and delete objects, and collect objects that nothing refers to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import chain

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import (
    ConfigurationError,
    NoSuchObject,
    ObjectExists,
    ObjectHeld,
    Overloaded,
    ProtocolViolation,
)
from concoord_ray.pickling.state import named
from concoord_ray.protocol.callers import Creator, cluster_of
from concoord_ray.protocol.clocks import Clocks
from concoord_ray.protocol.commands import (
    THE_UPGRADE,
    Construct,
    Create,
    Delete,
    Ended,
    FaultKind,
    FaultRecord,
    Keep,
    Keeping,
    LinkShards,
    ObjectInfo,
    Outcome,
    Reinstate,
    Upgrade,
)
from concoord_ray.protocol.execution_marker import MARKER, mark
from concoord_ray.protocol.family_keys import LONGEST_NAME, other_list, split_name
from concoord_ray.runtime.context import CallContext, Primitive, Waiter, entered
from concoord_ray.runtime.waiting import WaitQueue
from concoord_ray.state_machine import snapshot
from concoord_ray.state_machine.async_calls import carry_over
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.divergence_checks import note_run, notes
from concoord_ray.state_machine.quarantine import Quarantines
from concoord_ray.state_machine.quarantine_modes import is_suspended
from concoord_ray.state_machine.tables.answers import Answer, no_such_id, raised, refuse, value
from concoord_ray.state_machine.tables.garbage_collection import find_garbage
from concoord_ray.state_machine.tables.groups import Record, object_id_of
from concoord_ray.state_machine.tables.replication_modes import Mode
from concoord_ray.state_machine.tables.sessions import Session
from concoord_ray.state_machine.tables.upgrade import is_needed

#: After the upgrade of a family, the replicas compare this many of its objects. The same code has migrated them all.
_COMPARED_KEYS = 256
#: The time after which a reply is probably acknowledged, so that its call can no longer be cancelled.
_ACKNOWLEDGED_NS = 1_000_000_000
#: ``FaultRecord.method`` of a copy that waits for its ``Resume``.
RESTORING = "restore()"


class Lifecycle:
    """The handlers of the commands that decide which objects exist, and which classes they have."""

    def __init__(self, calls: Calls, quarantines: Quarantines, config: Config) -> None:
        self._calls = calls
        self._quarantines = quarantines
        self._config = config

    def create(self, session: Session, seq: int, command: Create) -> Answer:
        """Create an object. With ``command.get_if_exists``, return the object of that name and class if it exists."""
        state = self._calls.state
        if state.non_detached:
            self._free_name(command)
        object_id = state.objects.next_id
        method = f"{command.class_name}.__init__"
        mark(object_id, method, FaultKind.CONSTRUCTOR)
        answer = self._create(session, seq, command)
        # A failed creation uses up its id too. So if a replay has another outcome, later objects still get their ids.
        state.objects.next_id = object_id + 1
        if command.by_state and answer.outcome is Outcome.VALUE:
            existing = state.objects.find(command.name or "")
            self._declare(
                state.keyed_objects.with_members(object_id if existing is None else existing.object_id), command
            )
        note_run(state, object_id, "__init__", self._calls.marker.entry)
        return self._calls.note_error(object_id, method, answer, FaultKind.CONSTRUCTOR)

    def construct(self, session: Session, seq: int, command: Construct) -> Answer:
        """Run an object's constructor again: create a new object, and give it the id and name of the existing one."""
        state = self._calls.state
        creation = state.constructors.command_to_create_again(command)
        if isinstance(creation, Answer):
            return self._calls.note_error(command.object_id, "__init__", creation)
        if held := self._if_held(command.object_id, "Wait for its release"):
            return held
        mark(command.object_id, f"{creation.class_name}.__init__", FaultKind.CONSTRUCTOR)
        answer = self._create(session, seq, creation)
        if answer.outcome is not Outcome.VALUE:
            return self._calls.note_error(command.object_id, "__init__", answer)
        waiters = self._waiters_in((command.object_id,))
        unused_id = state.constructors.replace_by_last(command.object_id)
        note_run(state, command.object_id, "__init__", self._calls.marker.entry)
        state.keepers.forget((unused_id,))
        self._fail_waiters(waiters, "The object was constructed again while this call waited in it.")
        self._collect((unused_id,))
        return value(None)

    def link_shards(self, command: LinkShards) -> Answer:
        """Record where the other shards of a family are."""
        if (record := self._calls.state.objects.record(command.object_id)) is None or record.info.is_closed:
            return no_such_id(command.object_id)
        record.info = replace(record.info, shards=command.shards)
        return value(record.info)

    def upgrade(self, command: Upgrade) -> Answer:
        """Give an object another class, and end its quarantine if it has one. A family is upgraded with its keys."""
        records = self._calls.state.keyed_objects.with_members(command.object_id)
        if not records:
            return no_such_id(command.object_id)
        needed = [record for record in records if is_needed(record, command)]
        is_other_python = not all(code.is_runnable for record in needed for code in record.group.codes)
        # A fault that is blamed on the command's own object refuses the command, and quarantines nothing.
        with MARKER.blaming(records[0].info.family):
            error = self._quarantines.upgrade(needed, command)
        if error is not None:
            return self._calls.note_error(command.object_id, THE_UPGRADE, error)
        self._forget_modes(record.info.object_id for record in needed)
        self._declare(self._calls.state.keyed_objects.with_members(command.object_id), command)
        for record in records if command.by_state else records[:_COMPARED_KEYS]:
            note_run(self._calls.state, record.info.object_id, "migrate", self._calls.marker.entry)
        cancelled = carry_over(self._calls, (it.info.object_id for it in needed), is_other_python=is_other_python)
        info = self._calls.state.objects.info(command.object_id)
        answer = value((info, dict(Counter(cancelled))) if command.lists_cancelled else info)
        self.drop_as_new(each.info.object_id for each in records)
        return answer

    def _declare(self, records: Iterable[Record], command: Create | Upgrade) -> None:
        """Let those objects that have the command's class follow its ``replicate=``, even if only that has changed."""
        state = self._calls.state
        object_ids = [record.info.object_id for record in records if _has_class(record, command)]
        if command.by_state:
            self._forget_modes(object_id for object_id in object_ids if state.modes.get(object_id) is not Mode.DECLARED)
            state.modes.update(dict.fromkeys(object_ids, Mode.DECLARED))
        else:
            self._forget_modes(object_id for object_id in object_ids if state.modes.get(object_id) is Mode.DECLARED)

    def _forget_modes(self, object_ids: Iterable[int]) -> None:
        """Forget how these objects are replicated, and update the status if it has named one of them."""
        state = self._calls.state
        former = {state.modes.pop(object_id, None) for object_id in object_ids}
        if former - {None, Mode.DECLARED}:
            self._calls.applied.notes = notes(state)

    def reinstate(self, command: Reinstate) -> Answer:
        """Add a copy of a group from an earlier state. The copy stays quarantined until a ``Resume`` loads it."""
        state = self._calls.state
        try:
            groups = snapshot.imported(command.group, state.objects.next_id, command.object_id, command.name)
        except (ValueError, LookupError) as error:  # ValueError: also msgspec's errors.
            return refuse(ProtocolViolation(f"The group to restore cannot be decoded: {error}"))
        records = [record for group in groups for record in group.objects.values()]
        by_name = {record.info.name: record for record in records if record.info.name is not None}
        if (taken := next(filter(state.objects.find, by_name), None)) is not None:
            return refuse(ObjectExists(f"An object called {taken!r} exists. Delete it, or give another as to=."))
        if (refusal := self.no_room(len(by_name))) is not None:
            return refusal
        for group in groups:
            if command.clocks is not None and group.frozen is not None:
                time_ns, expiry_time_ns = command.clocks
                group.frozen.shift = Clocks(state.time_ns - time_ns, self._calls.expiry_time_ns - expiry_time_ns)
            state.objects.add_group(group)
        state.note_holders(groups)
        new_ids = {former: new for group in groups if group.frozen for former, new in group.frozen.new_ids.items()}
        for former_id in command.modes.keys() & new_ids.keys():
            if command.modes[former_id] in tuple(Mode):
                state.modes[new_ids[former_id]] = Mode(command.modes[former_id])
        self._calls.applied.notes = notes(state)
        copy = by_name[command.name]
        (family_name, key_text) = split_name(command.name)
        if (family := state.objects.find(family_name)) is not None and family.is_family and not copy.info.is_family:
            copy.info = replace(copy.info, family=family.object_id, key_text=key_text)
        for record in records:
            if record.info.name is None:
                state.keepers.begin_unkept(record.info.object_id)
        cause = "has copied it from an earlier state, and it is not loaded yet"
        object_ids = tuple(record.info.object_id for record in by_name.values())
        self._quarantines.begin(FaultRecord(object_ids, RESTORING, cause, kind=FaultKind.UNPICKLING))
        return value(copy.info)

    def delete(self, command: Delete) -> Answer:
        """Delete an object, and the nameless objects that only it referred to. A family goes with its keys."""
        advice = "Wait for its release, or take it from its holder with concoord.delete(..., force=True)"
        info = self._calls.state.objects.info(command.object_id)
        is_key = info is not None and bool(info.key_text)
        if is_key:  # The holder's release would reach the key's next object, and free another caller's grant.
            advice = "Even force=True does not delete the object of a key then: end the holder with kill_session"
        if (is_key or not command.force) and (held := self._if_held(command.object_id, advice, is_key=is_key)):
            return held
        if not (records := self._calls.state.keyed_objects.with_members(command.object_id)):
            return no_such_id(command.object_id)
        if command.keeps_name:
            family = records.pop(0)
            family.info = replace(family.info, is_closed=True)
        self._delete(object_ids := [] if command.is_trial else [each.info.object_id for each in records])
        self._collect(object_ids)
        self._calls.has_deleted = True
        return value(None)

    def keep(self, command: Keep) -> None:
        """Record which nameless objects a process has handles of."""
        keepers = self._calls.state.keepers
        session = command.session
        what = command.what
        holds = command.holds or keepers.kept_by(session)
        if what is Keeping.LETS_GO:
            self._collect(keepers.let_go(session, holds))
        elif what is Keeping.FOR_GOOD:
            keepers.keep_for(command.job, [hold.object_id for hold in holds])
        elif what is Keeping.GOES_ON:
            keepers.move(command.last_session, session)
            owned = self._calls.state.non_detached
            owned |= {each: (session, name) for each, (last, name) in owned.items() if last == command.last_session}
        else:
            keepers.add(session, holds, command.job, is_giving=what is Keeping.GIVES)

    def process_ended(self, session_id: int) -> None:
        """Delete the objects that end with the process of this session, or that only it had handles of."""
        state = self._calls.state
        for object_id in [each for each, (session, _) in state.non_detached.items() if session == session_id]:
            self.delete(Delete(object_id))
        self._collect(state.keepers.end(session_id))

    def ended(self, command: Ended) -> Answer:
        """Delete the objects that end with these processes, or that only these jobs had handles of."""
        state = self._calls.state
        for object_id in [each for each, (_, name) in state.non_detached.items() if name in command.names]:
            self.delete(Delete(object_id))
        self._collect([object_id for name in command.names for object_id in state.keepers.end_job(name)])
        return value(None)

    def _free_name(self, command: Create) -> None:
        """Delete the object that has the wanted name, if it should have ended with a process of a former cluster.

        Nobody reports such an end. With an archive that cluster may still run, so the process's session must be gone.
        """
        state = self._calls.state
        existing = state.objects.find(command.name or "")
        here = cluster_of((command.creator or Creator()).job)
        if existing is not None and existing.object_id in state.non_detached and here:
            session, name = state.non_detached[existing.object_id]
            if cluster_of(name) not in ("", here) and (command.is_only_cluster or session not in state.sessions):
                self.delete(Delete(existing.object_id))

    def _create(self, session: Session, seq: int, command: Create) -> Answer:
        calls = self._calls
        objects = self._calls.state.objects
        existing = None if command.name is None else objects.find(command.name)
        if existing is not None:
            return self._answer_for_existing(existing, command)
        family_name, key_text = split_name(command.name or "")
        if (family := objects.find(family_name)) is not None and family.is_family:
            text = f"The name {command.name!r} belongs to the family {family_name!r}: write family[{key_text}]."
            return refuse(ObjectExists(text))
        if (refusal := self.no_room() or self.too_long("name", command.name or "")) is not None:
            return refusal
        context = CallContext(calls, session.id, seq, command.owner, 0)
        answer = calls.state.constructors.create(context, command)
        error = self.after_constructor(session, context, None if answer.outcome is Outcome.VALUE else answer)
        if error is None and command.name is None:
            calls.state.keepers.begin(session.id, context.object_id, (command.creator or Creator()).job)
        elif error is None and command.ends_with is not None:
            calls.state.non_detached[context.object_id] = session.id, command.ends_with
        return error or answer

    def after_constructor(self, session: Session, context: CallContext, error: Answer | None) -> Answer | None:
        """Clean up after a constructor that has raised ``error``, or has begun to wait. Return its error, if any."""
        calls = self._calls
        waiter = session.parked.get(context.seq)
        if waiter is not None:
            calls.withdraw((waiter,))
            calls.state.delete_object(context.object_id)
            calls.cancel_timers_of(context.object_id)
            return raised(RuntimeError("a constructor cannot wait: the object that it waits in does not exist yet"))
        if error is not None:
            calls.cancel_timers_of(context.object_id)
            self._collect((context.object_id,))
        return error

    def _if_held(self, object_id: int, advice: str, *, is_key: bool = False) -> Answer | None:
        """Return a refusal if somebody holds a grant of the object or of one of its keys, and None otherwise.

        With ``is_key``, a caller counts as a holder until it has tried to release, even if its ``ttl`` is over.
        """
        state = self._calls.state
        in_use: dict[int, list[Primitive]] = {}
        late: list[int] = []
        for session in state.sessions.values():
            for primitive in chain.from_iterable(session.holdings.values()):
                in_use.setdefault(primitive.object_id, []).append(primitive)
                if is_key and primitive.object_id == object_id:
                    late.append(session.id)
        for record in state.keyed_objects.with_members(object_id):
            for holder in chain(self._holders(record, in_use.get(record.info.object_id, [])), late):
                text = f"{named(record.info)} is in use by {self._calls.describe(holder)}, so nothing was changed."
                return refuse(ObjectHeld(f"{text} {advice}."))
        return None

    def _holders(self, record: Record, primitives: list[Primitive]) -> Iterator[int]:
        """Yield the session of each holder of a grant of an object. Sessions hold these ``primitives`` of it."""
        sessions = self._calls.state.sessions
        object_id = record.info.object_id
        frozen = record.group.frozen
        if frozen is not None:  # Its primitives may not be loaded, so they cannot be asked.
            for scope, primitive in () if frozen.new_ids else frozen.holdings:
                session = sessions.get(scope.session)
                is_alive = session is not None and scope.task not in session.ended_tasks
                if is_alive and object_id_of(primitive) == object_id:
                    yield scope.session
            return
        if issubclass(type(record.instance), Primitive):  # A grant may outlast its session, as that of ``linger`` does.
            primitives += (record.instance, *record.instance._lenders())
        yield from (held.owner.session for each in primitives for held in each._held()[1])

    def no_room(self, more: int = 1) -> Answer | None:
        """Return a refusal if so many new objects would exceed ``max_objects``, else None."""
        count = len(self._calls.state.objects)
        limit = self._config.max_objects
        if count + more <= limit:
            return None
        text = f"There are {count} objects in the ensemble, and max_objects is {limit}."
        return refuse(Overloaded(f"{text} Delete some, or raise it with concoord.restart(max_objects=...)."))

    def too_long(self, what: str, text: str) -> Answer | None:
        """Return a refusal if a name or key is too long for a new object, else None."""
        if len(text) <= LONGEST_NAME:
            return None
        why = f"The {what} {text[:40]!r}... has {len(text):,} characters, and at most {LONGEST_NAME:,} are allowed."
        return refuse(ConfigurationError(f"{why} Use a hash of it, such as its SHA-256."))

    def _answer_for_existing(self, existing: ObjectInfo, command: Create) -> Answer:
        if existing.is_family != command.is_family:
            what = "a family, made by keyed()" if existing.is_family else "one object, not a family"
            return refuse(ObjectExists(f"{command.name!r} exists, and is {what}. Use another name."))
        if existing.is_closed:
            return refuse(ConfigurationError(f"{command.name!r} is partly deleted. Repeat concoord.delete() first."))
        if existing.ensembles != command.ensembles:
            return refuse(other_list(command.name, existing.ensembles, command.ensembles))
        if not command.get_if_exists:
            text = f"An object called {command.name!r} exists. Use get_if_exists=True to share it, or another name."
            return refuse(ObjectExists(text))
        record = self._calls.state.objects[existing.object_id]
        if not record.may_be_of_class(command.origin):
            other = record.code.origin
            text = f"The object called {command.name!r} is a {other}, not a {command.origin}. Use another name."
            return refuse(ObjectExists(text))
        return value(existing)

    def drop_as_new(self, object_ids: Iterable[int]) -> None:
        """Delete those of these objects that are of keys and as new, unless other objects refer to them."""
        objects = self._calls.state.objects
        for object_id in object_ids:
            record = objects.record(object_id)
            if record is None or not record.info.key_text:
                continue
            if len(record.group.objects) > 1:
                self._collect((object_id,), lost=0)
            elif self._is_as_new(object_id):  # It has no waiters, holders or idempotency keys to clean up.
                self._forget_key(record.info)
                self._calls.state.delete_object(object_id)
                self._forget_modes((object_id,))

    def expire(self, object_ids: Collection[int]) -> None:
        """Delete idle objects of keys, and the nameless objects that only they referred to."""
        objects = self._calls.state.objects
        one_of_each = {objects[each].group: each for each in object_ids}
        self._delete(object_ids)
        self._collect(one_of_each.values(), lost=len(object_ids))

    def _forget_key(self, info: ObjectInfo) -> None:
        state = self._calls.state
        if info.family in state.rounds:
            state.rounds[info.family].called.pop(info.object_id, None)

    def _is_as_new(self, object_id: int) -> bool:
        """Return whether an object is that of a key, and the key's next call may as well get a new one."""
        state = self._calls.state
        new = state.keyed_objects.unused_instance(object_id)
        # A call that waits for a guard in the same group may have the key among its arguments.
        if new is None or object_id in state.n_parked_in or state.guards.may_be_ready(object_id):
            return False
        if state.keys.has_any(object_id):
            state.keys.expire(state.time_ns, self._config.idempotency_ttl_s)
        mark(object_id, f"{type(new).__name__}._is_as_new", FaultKind.HOOK)
        with entered(self._calls.own_context()):
            is_as_new = not state.keys.has_any(object_id) and bool(state.objects[object_id].instance._is_as_new(new))
        if is_as_new and getattr(new, "_GETS_ITEMS_BACK", False) and object_id in map(object_id_of, state.revocable()):
            self._calls.touch_later(object_id, _ACKNOWLEDGED_NS)
            return False
        return is_as_new

    def _is_kept(self, object_id: int) -> bool:
        return self._calls.state.keepers.is_kept(object_id) and not self._is_as_new(object_id)

    def _collect(self, object_ids: Iterable[int], lost: int = 1) -> None:
        """Delete the objects that have become unreachable because ``object_ids`` lost their handles or were deleted."""
        state = self._calls.state
        garbage: dict[int, None] = {}
        for object_id in object_ids:
            group = state.objects.group(object_id)
            if group is not None and object_id not in garbage and not self._quarantines.has_kept_calls(object_id):
                found = find_garbage(state.objects, self._calls.own_context(), group, self._is_kept, lost)
                garbage.update(dict.fromkeys(found))
        self._delete(garbage)

    def _delete(self, object_ids: Collection[int]) -> None:
        state = self._calls.state
        deleted = set()
        waiters = self._waiters_in(set(filter(state.objects.record, object_ids)))
        for object_id in object_ids:
            mark(object_id, "__del__", FaultKind.FINALIZER)
            if is_suspended(self._calls, object_id):
                self._calls.cancel_timers_of(object_id)
            if (info := state.objects.info(object_id)) is not None and info.key_text:
                self._forget_key(info)
            state.rounds.pop(object_id, None)
            state.non_detached.pop(object_id, None)
            if state.delete_object(object_id):
                deleted.add(object_id)
        if deleted:
            self._quarantines.tidy()
            state.keepers.forget(deleted)
            state.keys.forget(deleted)
            self._forget_modes(deleted)
            self._fail_waiters(waiters, "The object was deleted while this call waited in it.")
            self._calls.drop_alarms_of_deleted(len(deleted))

    def _waiters_in(self, object_ids: Collection[int]) -> list[Waiter]:
        """Return the waiting calls of these objects, and other calls that wait in their queues.

        A ``MultiLock`` calls only its first lock, but waits in all. It must not be granted a lock that is gone.
        """
        state = self._calls.state
        sessions = () if state.n_parked_in.keys().isdisjoint(object_ids) else state.sessions.values()
        waiters = [w for session in sessions for w in session.parked.values() if w.object_id in object_ids]
        for record in filter(None, map(state.objects.find_usable, sorted(object_ids))):
            if issubclass(type(record.instance), Primitive):
                waiters += filter(self._calls.waits, chain.from_iterable(record.instance._wait_queues()))
                watchers = vars(record.instance).get("_watchers")  # The calls of ``lost``.
                if type(watchers) is WaitQueue:
                    waiters += filter(self._calls.waits, watchers)
        return list(dict.fromkeys(waiters))

    def _fail_waiters(self, waiters: list[Waiter], why: str) -> None:
        """Answer waiting calls with ``NoSuchObject``."""
        calls = self._calls
        gone = refuse(NoSuchObject(why))
        calls.withdraw(waiters)
        for waiter in waiters:
            calls.keep(calls.state.sessions[waiter.session], waiter.seq, gone)


def _has_class(record: Record, command: Create | Upgrade) -> bool:
    return record.info.about.class_id == command.about.class_id
