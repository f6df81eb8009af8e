"""A log whose entries are decided and executed at once, for tests of the state machine.

Two state machines run side by side, and each reply of one must be a reply of the other: each test is also a test of
determinism.
"""

from __future__ import annotations

from typing import Any, NoReturn

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.applied import Applied, ObjectEntries, SessionsOverQuota
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    About,
    Call,
    Command,
    Create,
    Entry,
    ObjectInfo,
    OpenSession,
    Outcome,
    ReferenceChange,
    UpdateReferences,
    Upgrade,
    decode_plain,
    decode_refusal,
    encode_message,
)
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.pickling.class_versions.code_versions import version_of
from concoord_ray.runtime.pickling.values import caller_classes, values
from concoord_ray.runtime.pickling.values.exceptions import decode_exception
from concoord_ray.runtime.references import Reference

SECOND_NS = 1_000_000_000


def no_handles(ensemble: str, object_id: int) -> NoReturn:
    raise AssertionError(f"object {object_id} of {ensemble} came back as a handle")


def result(reply: Reply) -> Any:
    """Return the result of a call."""
    if reply.outcome == Outcome.PLAIN:
        return decode_plain(reply.payload)
    assert reply.outcome == Outcome.VALUE, describe(reply)
    return caller_classes.decode(reply.payload, no_handles)


def error(reply: Reply) -> BaseException:
    """Return the exception of a call."""
    assert reply.outcome == Outcome.RAISED, describe(reply)
    return decode_exception(reply.payload, no_handles)


def refused(reply: Reply) -> str:
    """Return the error with which the ensemble refused a call."""
    assert reply.outcome == Outcome.REFUSED, describe(reply)
    return decode_refusal(reply.payload).error


def describe(reply: Reply) -> str:
    if reply.outcome in (Outcome.VALUE, Outcome.PLAIN):
        return f"value {result(reply)!r}"
    if reply.outcome == Outcome.RAISED:
        return f"raised {decode_exception(reply.payload, no_handles)!r}"
    return f"refused {decode_refusal(reply.payload)}"


class Handle(Reference):
    """Stands for an object among arguments, as a client's handle does."""

    def __init__(self, object_id: int | FamilyKey, ensemble: str = "here") -> None:
        self._object_id = object_id
        self._ensemble = ensemble

    def concoord_reference(self) -> tuple[str, int | FamilyKey]:
        return self._ensemble, self._object_id


class Log:
    """Decides slots, and returns the replies to their commands."""

    #: Whether states are compared after each slot.
    compares = False

    def __init__(self) -> None:
        self.machines = [StateMachine("here"), StateMachine("here")]
        self.time_ns = SECOND_NS
        self.applied = Applied()
        self._slot = 0
        self._nonce = 1000
        self._seqs: dict[int, int] = {}

    def decide(self, *entries: Entry) -> list[Reply]:
        """Decide one slot, and return its replies."""
        crowded = tuple(session for event in self.applied.events_of(SessionsOverQuota) for session in event.sessions)
        digests = tuple(self.applied.digests)
        now_ns = self.time_ns
        batch = encode_message(
            Batch(now_ns, now_ns, entries, b"", crowded, self._slot, compares=self.compares, digests=digests)
        )
        outcomes = []
        for machine in self.machines:
            machine.apply(self._slot, batch)
            outcomes.append(machine.take_applied())
        self._slot += 1
        self.applied, other = outcomes
        assert self.applied == other
        return self.applied.replies

    @property
    def offered(self) -> list[Entry]:
        """The entries that a leader would propose next for the calls between objects."""
        return [entry for event in self.applied.events_of(ObjectEntries) for entry in event.entries]

    def settle(self) -> list[Reply]:
        """Decide the calls between objects until there are none, and return the replies that this causes."""
        replies: list[Reply] = []
        for _ in range(10_000):
            if not self.offered:
                return replies
            replies += self.decide(*self.offered)
        raise AssertionError("the objects call each other without end")

    def pass_time(self, seconds: float) -> list[Reply]:
        """Advance the log's time by an empty slot, and return the replies that this causes."""
        self.time_ns += round(seconds * SECOND_NS)
        return self.decide()

    def look(self, command: Command) -> Reply:
        """Return the first state machine's reply to a read."""
        reply = self.machines[0].read(Entry(1, -1, (), encode_message(command)))
        assert reply is not None
        return reply

    def open(self, ttl_s: float = 10.0) -> Client:
        self._nonce += 1
        opening = Entry(0, self._nonce, (), encode_message(OpenSession(int(ttl_s * SECOND_NS), "a test")))
        (reply,) = self.decide(opening)
        return Client(self, result(reply))


class Client:
    """A session's side of the log."""

    def __init__(self, log: Log, session: int) -> None:
        self.log = log
        self.session = session
        self.seq = 0

    def entry(self, command: Command, *acks: tuple[int, int]) -> Entry:
        self.seq += 1
        return Entry(self.session, self.seq, acks, encode_message(command))

    def again(self, seq: int, command: Command, *acks: tuple[int, int]) -> Entry:
        return Entry(self.session, seq, acks, encode_message(command))

    def send(self, command: Command, *acks: tuple[int, int]) -> list[Reply]:
        """Decide a slot with one command, and return all replies that it causes, to any session."""
        return self.log.decide(self.entry(command, *acks))

    def ask(self, command: Command, *acks: tuple[int, int]) -> Reply:
        """Decide a slot with one command, and return the reply to it."""
        return self.only(self.send(command, *acks))

    def only(self, replies: list[Reply]) -> Reply:
        (reply,) = [r for r in replies if (r.session, r.seq) == (self.session, self.seq)]
        return reply

    def create(self, cls: type, *args: Any, name: str | None = None, **kwargs: Any) -> int:
        """Create an object that outlives its session, with or without a name."""
        create = self.entry(creation(cls, *args, name=name, **kwargs))
        info = result(self.only(self.log.decide(create, for_good(self.session))))
        assert isinstance(info, ObjectInfo)
        return info.object_id

    def call(self, object_id: int, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method that answers at once."""
        return result(self.ask(calling(object_id, method, *args, **kwargs)))

    def finish(self, command: Command) -> Any:
        """Return the result of a call that awaits other objects."""
        return result(self.only(self.send(command) + self.log.settle()))

    def upgrade(self, object_id: int, cls: type, migrate: Any = None, *classes: type, **options: bool) -> int:
        """Upgrade an object, and return its version. ``options`` are those of ``upgrading``."""
        return int(result(self.ask(upgrading(object_id, cls, migrate, *classes, **options)))[0].version)

    def park(self, object_id: int, method: str, *args: Any, **kwargs: Any) -> int:
        """Call a method that parks; returns the seq."""
        assert self.send(calling(object_id, method, *args, **kwargs)) == []
        return self.seq

    def read(self, object_id: int, method: str, *args: Any, **kwargs: Any) -> Reply:
        command = encode_message(calling(object_id, method, *args, **kwargs))
        first, second = (machine.read(Entry(self.session, -1, (), command)) for machine in self.log.machines)
        assert first is not None
        assert second is not None
        assert first == second or describe(first) == describe(second)  # Equal values may have different pickles.
        return first


def for_good(session: int) -> Entry:
    """Return a command that keeps the session's objects after its end."""
    return Entry(0, 0, (), encode_message(UpdateReferences(session, ReferenceChange.PIN)))


def creation(
    cls: type, *args: Any, name: str | None = None, get_if_exists: bool = False, owner: str = "main", **kwargs: Any
) -> Create:
    return Create(
        name,
        get_if_exists,
        class_id=version_of(cls).id,
        class_name=cls.__name__,
        cls=values.encode(cls),
        methods=method_flags(cls),
        args=encode_arguments(args, kwargs),
        owner=owner,
        about=About(version_of(cls).id),
    )


def upgrading(
    object_id: int, cls: type, migrate: Any = None, *classes: type, force: bool = False, check: bool = True
) -> Upgrade:
    pickled = b"" if migrate is None else values.encode(migrate)
    others = {version_of(each).id: values.encode(each) for each in classes}
    about = About(version_of(cls).id)
    methods = method_flags(cls)
    return Upgrade(
        object_id, cls.__name__, values.encode(cls), methods, about, pickled, others, force, skips_checks=not check
    )


def calling(object_id: int, method: str, *args: Any, owner: str = "main", **kwargs: Any) -> Call:
    return Call(object_id, method, owner, encode_arguments(args, kwargs))
