"""Objects and their methods: whatever a method does, its caller gets an answer and the log moves on."""

from __future__ import annotations

import decimal
import math
from typing import Any

import msgspec
import pytest

from concoord_ray.client.pagination import list_all
from concoord_ray.objects import Counter, Lock, Queue, Semaphore
from concoord_ray.pickling import caller_classes, values
from concoord_ray.pickling.class_resolution import ClassTable
from concoord_ray.pickling.values import encode_arguments
from concoord_ray.protocol.callers import Creator, Scope
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    About,
    Call,
    Construct,
    Create,
    Delete,
    Help,
    ListObjects,
    Lookup,
    MethodFlag,
    ObjectInfo,
    decode_plain,
    decode_refusal,
)
from concoord_ray.protocol.reports import ListedObject
from concoord_ray.runtime import stack_and_memory_limits
from concoord_ray.runtime.methods import method_flags, readonly, when
from concoord_ray.state_machine.tables.answers import raised, value
from tests.state_machine.log import Client, Handle, Log, calling, creation, error, no_handles, refused, result
from tests.state_machine.restored import RestoredLog
from tests.state_machine.samples import Blocker, Huge, Register

# Names and ids.


def test_an_object_is_found_by_its_name_until_it_is_deleted(log: Log, client: Client) -> None:
    counter = client.create(Counter, 5, name="hits")
    found = result(log.look(Lookup("hits")))
    assert found == ObjectInfo(counter, "hits", "Counter", method_flags(Counter), about=found.about)
    client.send(Delete(counter))
    assert refused(log.look(Lookup("hits"))) == "NoSuchObject"
    assert client.create(Counter, name="hits") > counter


def test_names_are_unique(client: Client) -> None:
    counter = client.create(Counter, 5, name="hits")
    assert refused(client.ask(creation(Counter, name="hits"))) == "ObjectExists"
    info = result(client.ask(creation(Counter, 99, name="hits", get_if_exists=True)))
    assert info.object_id == counter
    assert client.call(counter, "increment") == 6


def test_get_if_exists_finds_other_versions_of_a_class_but_no_other_class(client: Client) -> None:
    client.create(Counter, 5, name="hits")

    def ask(origin: str) -> Reply:
        asked = creation(Lock, name="hits", get_if_exists=True)
        return client.ask(msgspec.structs.replace(asked, class_id=b"another version", origin=origin))

    module = Counter.__module__
    for same in (f"{module}.Counter", "__main__.Counter", ""):
        assert result(ask(same)).class_name == "Counter"
    for other in (f"{module}.Lock", "elsewhere.Counter", "__main__.Lock", f"{module}.Outer.Counter", "Counter"):
        reply = ask(other)
        assert refused(reply) == "ObjectExists"
        assert f"'hits' is a {module}.Counter, not a {other}" in decode_refusal(reply.payload).message
    client.send(Delete(1))
    assert result(ask(f"{module}.Lock")).class_name == "Lock"


def test_a_listing_has_each_lasting_object_once_while_others_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.state_machine.tables.object_listings._PAGE_IDS", 3)
    monkeypatch.setattr("concoord_ray.state_machine.tables.object_table._SPARE_IDS", 3)
    log = Log()
    client = log.open()
    ids = {str(number): client.create(Counter, name=str(number)) for number in range(20)}
    kept = []

    def read_page(command: Any) -> Any:
        page = result(log.look(command))
        for name in [str(number) for number in range(20) if number % 4]:
            client.ask(Delete(ids[name]))
            kept.append(len(log.machines[0].objects._ids))
            ids[name] = client.create(Counter, name=name)
        return page

    assert [int(name) for _, name in list_all(read_page, ListObjects())] == [0, 1, 2, 4, 8, 12, 16]
    assert (min(kept), max(kept)) == (19, 2 * 19 + 3), "the ids of deleted objects are dropped, but many at a time"


def test_the_age_and_the_creator_of_an_object_survive_a_snapshot(log: Log, client: Client) -> None:
    log.pass_time(2.0)
    client.ask(msgspec.structs.replace(creation(Counter), creator=Creator("session/07", "night.py", 12)))
    log.pass_time(5.0)
    log.machines[0].restore(log.machines[1].snapshot())
    ((_, row),) = list_all(lambda command: result(log.look(command)), ListObjects(unnamed=True, details=True))
    assert msgspec.convert(row, ListedObject) == ListedObject(1, None, "Counter", 3.0, "07", "night.py", 12)


def test_a_page_ends_with_the_name_that_fills_it(log: Log, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.state_machine.tables.object_listings._PAGE_CHARACTERS", 2)
    for name in ("d", None, "b", "c", "a"):
        client.create(Counter, name=name)
    commands = ListObjects(), ListObjects(True, 1, 4), ListObjects(after=4), ListObjects(after=5)
    pages = (decode_plain(result(log.look(each))) for each in commands)
    expected = [([1, 3, 4], 4, 6), ([2, 3], 0, 4), ([5], 0, 6), ([], 0, 6)]
    assert [([each for each, _ in found], after, below) for found, after, below in pages] == expected


def test_object_ids_are_never_reused(client: Client) -> None:
    seen = set()
    for _ in range(3):
        one = client.create(Counter)
        assert error(client.ask(creation(Register, "fail"))).args == ("no such register",)
        client.send(Delete(one))
        seen.add(one)
    assert len(seen) == 3


def test_a_constructor_that_raises_or_waits_or_cannot_be_decoded_leaves_no_object(log: Log, client: Client) -> None:
    undecodable = Create("r", False, b"id", "X", b"no pickle", {}, b"", "main")
    commands = creation(Register, "fail", name="r"), creation(Blocker, wait=True, name="r"), undecodable
    assert [type(error(client.ask(each))) for each in commands][:2] == [ValueError, RuntimeError]
    assert refused(log.look(Lookup("r"))) == "NoSuchObject"
    assert log.machines[0].state.sessions[client.session].parked == {}
    client.create(Register, name="r")


def test_a_class_is_dropped_with_its_last_object(log: Log, client: Client) -> None:
    one, other = client.create(Counter), client.create(Counter)
    table = log.machines[0].objects
    client.ask(construct_again(other, 3))
    client.send(Delete(one))
    assert refused(client.ask(construct_again(one))) == "NoSuchObject"
    assert len(table.library.codes) == 1
    client.send(Delete(other))
    assert table.library.codes == {}


# Arguments.


def test_handles_among_the_arguments_become_the_objects_themselves(client: Client, other: Client) -> None:
    lock = client.create(Lock)
    one, two = client.create(Blocker, Handle(lock)), client.create(Blocker, Handle(lock))
    client.call(one, "acquire")
    assert result(client.read(lock, "locked")) is True
    other.park(two, "acquire")
    assert [r.session for r in client.send(calling(lock, "release"))] == [other.session, client.session]


def test_handles_of_missing_or_foreign_objects_raise_an_error(client: Client) -> None:
    assert type(error(client.ask(creation(Blocker, Handle(77))))).__name__ == "NoSuchObject"
    assert type(error(client.ask(creation(Blocker, Handle(1, "elsewhere"))))) is ValueError


def test_undecodable_arguments_raise_an_error(client: Client) -> None:
    register = client.create(Register)
    reply = client.ask(Call(register, "append", "main", b"\x80nonsense"))
    assert reply.outcome.name == "RAISED"
    assert client.call(register, "append", 1) == 1


@pytest.mark.parametrize(
    "given",
    [
        True,
        1,
        1.0,
        -0.0,
        math.nan,
        -math.inf,
        2**64 - 1,
        2**64,
        -(2**63) - 1,
        "\ud800",
        b"",
        bytearray(1),
        (1,),
        (),
        [],
    ],
    ids=ascii,
)
def test_arguments_keep_their_type_and_value(given: Any) -> None:
    for args, kwargs in (((), {}), ((given,), {}), ((given, 2), {"a": 2}), ((), {"b": given, "a": None})):
        decoded = ClassTable({}).arguments(values.encode_arguments(args, kwargs), no_handles)
        assert repr(decoded) == repr((args, kwargs))


def test_methods_know_the_session_and_owner_of_their_call(client: Client) -> None:
    register = client.create(Register)
    assert client.call(register, "who", owner="thread 7") == (client.session, "thread 7")


class TakesCommand:
    """Methods with ``_concoord_command`` in every position that a parameter may have."""

    def first(self, _concoord_command: Any, a: int, b: int = 0) -> Any:
        return _concoord_command.seq > 0, a, b

    def between(self, a: int, _concoord_command: Any, *rest: int) -> Any:
        return _concoord_command.seq > 0, a, *rest

    def last(self, a: int, b: int = 0, *, _concoord_command: Any) -> Any:
        return _concoord_command.seq > 0, a, b

    @when(lambda self, a: a == 1)
    def guarded(self, _concoord_command: Any, a: int, b: int) -> Any:
        return _concoord_command.seq > 0, a, b


@pytest.mark.parametrize("method", ["first", "between", "last", "guarded"])
def test_positional_arguments_skip_the_command_parameter(method: str, client: Client) -> None:
    told = client.create(TakesCommand)
    assert client.call(told, method, 1, 2) == (True, 1, 2)


# Failing methods.


def test_decimal_settings_of_a_call_end_with_it() -> None:
    """Thread-local settings are not part of the state: the next call may run on another thread, or after a restart."""

    class Third:
        def be_brief(self) -> str:
            decimal.getcontext().prec = 3
            return self.tell()

        def tell(self) -> str:
            return str(decimal.Decimal(1) / 3)

    client = Log().open()
    third = client.create(Third)
    assert client.call(third, "be_brief") == "0.333"
    assert client.call(third, "tell") == "0." + 28 * "3"


def test_changes_made_before_an_exception_stay(client: Client) -> None:
    register = client.create(Register)
    raised = error(client.ask(calling(register, "append_and_raise", "x")))
    assert type(raised) is KeyError
    assert raised.args == ("x",)
    assert result(client.read(register, "get")) == ["x"]


@pytest.mark.parametrize(
    ("method", "name"),
    [
        ("exit", "RuntimeError"),
        ("raise_unprintable", "Unprintable"),
        ("raise_with_unpicklable", "ValueError"),
        ("give_function", "TypeError"),
        ("give_unpicklable", "TypeError"),
        ("raise_surrogate", "ValueError"),
    ],
)
def test_failing_methods_do_not_stop_the_log(method: str, name: str, client: Client) -> None:
    register = client.create(Register)
    assert type(error(client.ask(calling(register, method)))).__name__ == name
    assert client.call(register, "append", "after") == 1


@pytest.mark.parametrize(
    "given", [0, 2**63 - 1, 2**63, 2**64, -(2**63), -(2**63) - 1, 10**40, -math.inf, True, "a", "\ud800", "a\udcff"]
)
def test_any_number_or_text_can_be_returned(given: Any, client: Client) -> None:
    assert repr(client.call(client.create(Register), "echo", given)) == repr(given)


def test_a_replica_without_free_memory_stops_instead_of_answering(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other replicas may have had enough memory."""
    monkeypatch.setattr(stack_and_memory_limits, "has_memory", lambda: False)
    client = Log().open()
    register = client.create(Register)
    with pytest.raises(MemoryError):
        client.send(calling(register, "run_out_of_memory"))


@pytest.mark.parametrize("attempt", ["result", "error"])
def test_encoding_a_reply_without_free_memory_raises_a_memory_error(
    attempt: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stack_and_memory_limits, "has_memory", lambda: False)
    with pytest.raises(MemoryError):
        value(Huge()) if attempt == "result" else raised(ValueError(Huge()))


# Blocking methods with mistakes.


@pytest.mark.parametrize(
    ("method", "kind"),
    [
        ("forget_to_return", RuntimeError),
        ("block_twice", RuntimeError),
        ("pretend", RuntimeError),
        ("raise_after_parking", ValueError),
    ],
)
def test_blocking_methods_with_mistakes_raise_and_do_not_wait(method: str, kind: type, client: Client) -> None:
    blocker = client.create(Blocker)
    assert type(error(client.ask(calling(blocker, method)))) is kind
    assert client.send(calling(blocker, "put_permit"))[0].seq == client.seq
    assert result(client.read(blocker, "describe")) == "<DLock unlocked> <DSemaphore count=1>"


def test_a_call_that_wakes_itself_is_answered_once(log: Log, client: Client) -> None:
    blocker = client.create(Blocker)
    once = client.entry(calling(blocker, "wake_myself"))
    (reply,) = log.decide(once)
    assert result(reply) is True
    assert log.decide(once) == [reply]


@pytest.mark.parametrize("state", ["free", "taken"])
@pytest.mark.parametrize("method", ["acquire_in_read", "release_in_read", "take_permit_in_read", "put_permit_in_read"])
def test_reads_cannot_acquire_or_release(method: str, state: str, log: Log, client: Client) -> None:
    """A read runs on one replica alone, so its changes would be nowhere else."""
    blocker = client.create(Blocker)
    client.call(blocker, "put_permit")
    if state == "taken":
        client.call(blocker, "acquire")
        client.call(blocker, "take_permit")
    before = result(client.read(blocker, "describe"))
    reply = client.read(blocker, method)
    assert isinstance(error(reply), (TypeError, RuntimeError))
    assert result(client.read(blocker, "describe")) == before
    session = log.machines[0].state.sessions[client.session]
    held = session.holdings.get(Scope(client.session, ""), ())
    assert len(held) == (2 if state == "taken" else 0)


def test_only_readonly_methods_that_exist_can_be_read(log: Log, client: Client) -> None:
    counter = client.create(Counter)
    assert refused(client.read(counter, "increment")) == "ProtocolViolation"
    assert result(client.read(counter, "getvalue")) == 0
    assert refused(log.look(Delete(counter))) == "ProtocolViolation"
    assert refused(client.read(77, "getvalue")) == "NoSuchObject"
    assert type(error(client.read(counter, "nope"))) is AttributeError


def test_a_guarded_release_is_not_flagged_as_giving_back() -> None:
    class Gate:
        def acquire(self) -> bool:
            return True

        @when(lambda self: False)
        def release(self) -> None:
            """Wait."""

    assert method_flags(Gate)["release"] == MethodFlag.GUARDED | MethodFlag.PARKS


def test_objects_of_a_class_share_its_help_texts_and_method_flags() -> None:
    log = RestoredLog()
    client = log.open()
    for _ in range(3):
        about = About(b"an id", "here", {"append": Help("A long text.", None)})
        result(client.ask(msgspec.structs.replace(creation(Register), about=about)))
    log.restore()
    for executor in log.machines:
        first, *others = (info for info, _ in executor.objects.instances())
        assert first.about.help["append"].doc == "A long text."
        assert all(other.about is first.about and other.methods is first.methods for other in others)


def test_method_flags_tell_the_kinds_of_methods_also_without_decorators() -> None:
    assert method_flags(Register)["get"] == MethodFlag.READONLY
    assert method_flags(Register)["append"] == MethodFlag.PLAIN
    assert method_flags(Blocker)["take_permit"] == MethodFlag.TAKES_COMMAND | MethodFlag.PARKS
    assert method_flags(Blocker)["pretend"] == MethodFlag.PARKS
    assert method_flags(Blocker)["acquire"] == MethodFlag.TAKES_COMMAND | MethodFlag.PARKS | MethodFlag.TAKES
    assert method_flags(Blocker)["release"] == MethodFlag.GIVES_BACK
    assert not any(name.startswith("_") for name in method_flags(Register))


# ``Construct`` runs the constructor of an object again: a new object gets the same id and name.


class Gate:
    """Its guard is true while the given counter is above zero."""

    def __init__(self, counter: Counter) -> None:
        if counter is None:
            raise ValueError("no counter")
        self.counter = counter

    @when(lambda self: self.counter.getvalue() > 0)
    def enter(self) -> str:
        return "in"


def construct_again(object_id: int, *args: Any, **kwargs: Any) -> Construct:
    return Construct(object_id, "main", encode_arguments(args, kwargs))


def test_a_reconstructed_object_keeps_only_its_id_and_name(client: Client) -> None:
    counter = client.create(Counter, 5, name="hits")
    assert result(client.ask(construct_again(counter, 7))) is None
    assert client.call(counter, "increment") == 8
    assert result(client.ask(creation(Counter, name="hits", get_if_exists=True))).object_id == counter


def test_calls_that_wait_in_a_reconstructed_object_fail(client: Client, other: Client) -> None:
    semaphore = client.create(Semaphore, 0)
    seq = other.park(semaphore, "acquire")
    replies = client.send(construct_again(semaphore, 1))
    (told,) = [each for each in replies if (each.session, each.seq) == (other.session, seq)]
    assert refused(told) == "NoSuchObject"
    assert client.call(semaphore, "acquire") is True


def test_a_reconstruction_that_raises_keeps_the_old_object(client: Client) -> None:
    gate = client.create(Gate, Handle(client.create(Counter, 1)))
    assert type(error(client.ask(construct_again(gate, None)))) is ValueError
    assert client.call(gate, "enter") == "in"


def test_a_reconstruction_that_waits_keeps_the_old_object(client: Client, other: Client) -> None:
    blocker = client.create(Blocker)
    seq = other.park(blocker, "take_permit")
    assert type(error(client.ask(construct_again(blocker, wait=True)))) is RuntimeError
    replies = client.send(calling(blocker, "put_permit"))
    assert [result(each) for each in replies if (each.session, each.seq) == (other.session, seq)] == [True]


def test_guards_of_a_reconstructed_object_depend_on_its_new_arguments(client: Client, other: Client) -> None:
    first, second = client.create(Counter), client.create(Counter)
    gate = client.create(Gate, Handle(first))
    client.ask(construct_again(gate, Handle(second)))
    seq = other.park(gate, "enter")
    replies = client.send(calling(second, "increment"))
    assert [result(each) for each in replies if (each.session, each.seq) == (other.session, seq)] == ["in"]


class Shelf:
    def __init__(self) -> None:
        self.kept: list[Any] = []

    def keep(self, *others: Any) -> Any:
        self.kept += others
        return self

    def all(self) -> list[Any]:
        return self.kept

    @readonly
    def first(self, *others: Any) -> Any:
        return others[0]


def test_a_replicated_object_in_a_result_becomes_a_handle(log: Log, client: Client) -> None:
    shelf, counter, queue = client.create(Shelf), client.create(Counter), client.create(Queue)

    def returned(reply: Reply) -> Any:
        return caller_classes.decode(reply.payload, lambda _, info: info.object_id)

    assert returned(client.ask(calling(shelf, "keep", 5, Handle(counter)))) == shelf
    assert returned(client.ask(calling(shelf, "all"))) == [5, counter]
    assert returned(log.look(calling(shelf, "first", Handle(queue)))) == queue
    seq = client.park(queue, "get")
    replies = client.send(calling(queue, "put", Handle(counter)))
    assert [returned(each) for each in replies if each.seq == seq] == [counter]


def test_a_deleted_object_that_is_still_stored_stays_a_handle_when_its_group_joins_a_larger_one() -> None:
    log = RestoredLog()
    client = log.open()
    deleted = client.create(Counter)
    keeper = client.create(Register, Handle(deleted))
    client.ask(Delete(deleted))
    larger = client.create(Register, *(Handle(client.create(Counter)) for _ in range(3)))
    client.call(larger, "append", Handle(keeper))
    log.restore()
    for machine in log.machines:
        reply = machine.read(client.again(-1, calling(keeper, "get")))
        assert reply is not None
        assert caller_classes.decode(reply.payload, lambda _, info: info.object_id) == [deleted]
