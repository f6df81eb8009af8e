"""Objects and their methods: whatever a method does, its caller gets an answer and the log moves on."""

from __future__ import annotations

import asyncio
import decimal
import math
from typing import Any

import msgspec
import pytest

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.executor.state_machine.tables.answers import raised, value
from concoord_ray.objects import Condition, Counter, Lock, Queue
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import About, Call, Delete, Help, MethodFlag
from concoord_ray.runtime import stack_and_memory_limits
from concoord_ray.runtime.methods import method_flags, readonly
from concoord_ray.runtime.pickling.python_types.corrections import shared_dict
from concoord_ray.runtime.pickling.values import caller_classes
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, error, no_handles, refused, result
from tests.executor.state_machine.restored import RestoredLog
from tests.executor.state_machine.samples import Blocker, Huge, Register

# Arguments.


def test_a_condition_gets_its_lock_itself(client: Client, other: Client) -> None:
    lock = client.create(Lock)
    one, two = client.create(Condition, Handle(lock)), client.create(Condition, Handle(lock))
    client.call(one, "acquire")
    assert result(client.read(lock, "locked")) is True
    other.park(two, "acquire")
    assert [r.session for r in client.send(calling(lock, "release"))] == [other.session, client.session]


def test_handles_of_missing_locks_or_foreign_objects_raise_an_error(client: Client) -> None:
    assert type(error(client.ask(creation(Condition, Handle(77))))).__name__ == "NoSuchObject"
    assert type(error(client.ask(creation(Register, Handle(1, "elsewhere"))))) is ValueError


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
        decoded = ClassTable({}).arguments(encode_arguments(args, kwargs), no_handles)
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

    async def awaits(self, _concoord_command: Any, a: int, b: int) -> Any:
        return _concoord_command.seq > 0, a, b


@pytest.mark.parametrize("method", ["first", "between", "last", "awaits"])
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
        ("forget_to_return", TypeError),
        ("return_something_else", RuntimeError),
        ("block_twice", TypeError),
        ("pretend", RuntimeError),
        ("raise_after_parking", ValueError),
    ],
)
def test_blocking_methods_with_mistakes_raise_and_do_not_wait(method: str, kind: type, client: Client) -> None:
    blocker = client.create(Blocker)
    assert type(error(client.ask(calling(blocker, method)))) is kind
    assert client.send(calling(blocker, "put_permit"))[0].seq == client.seq
    assert result(client.read(blocker, "describe")) == "<DLock unlocked> <DSemaphore count=1>"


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
    assert len(held) == (1 if state == "taken" else 0), "only the lock has a holder: the semaphore counts signals"


def test_only_readonly_methods_that_exist_can_be_read(log: Log, client: Client) -> None:
    counter = client.create(Counter)
    assert refused(client.read(counter, "increment")) == "ProtocolViolation"
    assert result(client.read(counter, "getvalue")) == 0
    assert refused(log.look(Delete(counter))) == "ProtocolViolation"
    assert refused(client.read(77, "getvalue")) == "NoSuchObject"
    assert type(error(client.read(counter, "nope"))) is AttributeError


def test_a_release_that_awaits_is_not_flagged_as_giving_back() -> None:
    class Gate:
        def acquire(self) -> bool:
            return True

        async def release(self) -> None:
            await asyncio.sleep(1)

    assert method_flags(Gate)["release"] == MethodFlag.ON_LOOP | MethodFlag.SUSPENDS | MethodFlag.PARKS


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
    assert method_flags(Blocker)["acquire"] == MethodFlag.TAKES_COMMAND | MethodFlag.PARKS | MethodFlag.ACQUIRES
    assert method_flags(Blocker)["release"] == MethodFlag.RELEASES
    assert not any(name.startswith("_") for name in method_flags(Register))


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


def test_a_deleted_object_that_is_still_stored_stays_a_handle() -> None:
    log = RestoredLog()
    client = log.open()
    deleted = client.create(Counter)
    keeper = client.create(Register, Handle(deleted))
    client.ask(Delete(deleted))
    log.restore()
    for machine in log.machines:
        reply = machine.read(client.again(-1, calling(keeper, "get")))
        assert reply is not None
        assert caller_classes.decode(reply.payload, lambda _, info: info.object_id) == [deleted]


def test_a_read_leaves_no_reference_that_makes_its_objects_dict_look_shared(log: Log, client: Client) -> None:
    class Account:
        def __init__(self) -> None:
            self.balance = 100

        @readonly
        def get(self, currencies: list[str]) -> int:
            return self.balance

    account = client.create(Account)
    assert result(client.read(account, "get", ["EUR"])) == 100
    assert shared_dict(log.machines[0].objects[account].instance, vars) is None
