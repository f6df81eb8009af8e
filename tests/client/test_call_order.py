"""A client sends a call only when it cannot overtake an earlier one, and keeps the chain of its writes whole."""

from __future__ import annotations

import time
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.client.call_order import CallOrder
from concoord_ray.client.calls_awaiting_refs import allows_out_of_order
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import CallTimeout, Overloaded, QuorumLost
from concoord_ray.objects import Counter, Lock, Map, Queue
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.client_messages import Busy, Leading, NotLeader, Read, Reply, Request
from concoord_ray.protocol.commands import (
    DEFERRED,
    OUT_OF_ORDER,
    About,
    Call,
    Delete,
    Entry,
    Help,
    MethodFlag,
    ObjectInfo,
    Outcome,
    Refusal,
    encode_message,
)
from concoord_ray.protocol.decoding import decode_command
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.signatures import with_declarations
from tests.client.test_call_lifecycle import SESSION, Process
from tests.support.roles import LEADER, Sent

FIRST = ObjectInfo(1, None, "Plain", {"write": 0})
SECOND = ObjectInfo(2, None, "Plain", {"write": 0})
USERS = replace(FIRST, about=About(help=dict.fromkeys(("r1", "r2"), Help("", None))))
LEADING = Leading(RELEASE, LAST_RELEASE)


class Caller(Process):
    """Makes calls whose methods have the names that the test gives them."""

    def __init__(self, sent: Sent, **settings: Any) -> None:
        super().__init__(sent, **settings)
        self.receive(LEADING)
        self.entries: dict[str, Entry] = {}

    def make(
        self, name: str, *, flags: int = 0, waits: bool = False, about: ObjectInfo = FIRST, **more: Any
    ) -> PendingCall:
        """Start a call, which is a read if its name begins with "r". ``more`` are attributes of the call."""
        command = Call(about.object_id, name, more.pop("owner", "1"), b"")
        call = PendingCall(command, readonly=name.startswith("r"), flags=flags, is_blocked=waits, about=about)
        vars(call).update(more)
        self.step(self.tracker.begin, call)
        return call

    def step(self, step: Any, *arguments: Any) -> None:
        step(*arguments)
        self.tracker.flush()

    def out(self) -> list[str]:
        """Return the names of the commands that were sent since the last time. A read in the log has a "!"."""
        names = []
        for to, frame in self.taken():
            for message in getattr(frame, "messages", [frame]):
                if to == LEADER and isinstance(message, (Request, Read)):
                    command = decode_command(message.entry.command)
                    name = command.method + "!" * command.was_read if type(command) is Call else type(command).__name__
                    self.entries[name] = message.entry
                    names.append(name)
        return names

    def reply(self, *names: str) -> None:
        for name in names:
            self.answer(self.entries[name].seq, session=self.entries[name].session)

    def refuse(self, name: str, error: str, *, was_idle: bool = False) -> None:
        entry = self.entries[name]
        self.receive(Reply(entry.session, entry.seq, Outcome.REFUSED, encode_message(Refusal(error, "", was_idle))))

    def after(self, name: str) -> list[str]:
        """Return the names of the commands that one has to follow."""
        return [other for other, entry in self.entries.items() if entry.seq in self.entries[name].after]

    def pass_time(self, seconds: float) -> None:
        self.tracker.tick(time.monotonic() + seconds)


@pytest.fixture
def caller(sent: Sent) -> Caller:
    return Caller(sent)


def test_writes_are_sent_at_once_and_each_names_the_pipelined_one_before_it(caller: Caller) -> None:
    for name, waits in (("w1", False), ("w2", False), ("w3", True), ("w4", False)):
        caller.make(name, waits=waits)
    assert caller.out() == ["w1", "w2", "w3", "w4"]
    assert [caller.after(name) for name in caller.entries] == [[], ["w1"], ["w2"], ["w2"]]


def test_the_copy_of_the_fast_path_does_not_stand_for_earlier_writes(caller: Caller) -> None:
    caller.make("w1")
    caller.make("w2", sent_by_fast_path=True)
    caller.make("w3")
    caller.out()
    assert caller.after("w3") == ["w1", "w2"]


@pytest.mark.parametrize("waits", [False, True])
def test_a_read_waits_for_earlier_writes_and_then_bypasses_the_log(caller: Caller, waits: bool) -> None:
    caller.make("w1")
    caller.make("r1", waits=waits)
    assert caller.out() == ["w1"]
    caller.reply("w1")
    assert caller.out() == ["r1"]


def test_calls_that_other_threads_wait_for_hold_nothing_up(caller: Caller) -> None:
    for name in ("w1", "r1", "w2", "r2"):
        caller.make(name, waits=True)
    assert caller.out() == ["w1", "r1", "w2", "r2"]
    assert caller.tracker.may_bypass_loop(PendingCall(Delete(1)))


def test_a_write_waits_for_an_earlier_read(caller: Caller) -> None:
    for name in ("r1", "r2", "w1"):
        caller.make(name)
    assert caller.out() == ["r1", "r2"]
    caller.reply("r1")
    assert caller.out() == []
    caller.reply("r2")
    assert caller.out() == ["w1"]


def test_a_shipped_read_between_two_writes_goes_through_the_log(caller: Caller) -> None:
    for name in ("w1", "r1", "w2", "r2"):
        caller.make(name)
    assert caller.out() == ["w1", "r1!", "w2"]


def test_a_users_read_never_does_but_is_tried_right_behind_the_write(caller: Caller) -> None:
    for name in ("w1", "r1", "r2", "w2"):
        caller.make(name, about=USERS)
    assert (caller.out(), caller.after("r1")) == (["w1", "r1"], ["w1"])
    caller.reply("w1", "r1")
    assert caller.out() == ["r2"]
    caller.reply("r2")
    assert caller.out() == ["w2"]


def test_a_read_that_was_tried_too_soon_waits_for_the_writes_reply(caller: Caller) -> None:
    caller.make("w1")
    read = caller.make("r1", about=USERS)
    caller.out()
    caller.refuse("r1", OUT_OF_ORDER)
    assert (caller.out(), read.outcome) == ([], None)
    caller.reply("w1")
    assert (caller.out(), caller.after("r1")) == (["r1"], [])


def test_a_read_that_is_answered_before_an_earlier_one_is_made_again(caller: Caller) -> None:
    calls = [caller.make(name) for name in ("r1", "r2", "r3", "w1")]
    caller.out()
    caller.reply("r2", "r1", "r3")
    assert [call.outcome is not None for call in calls] == [True, False, False, False]
    for name in ("r2", "r3"):
        assert caller.out() == [name]
        caller.reply(name)
    assert caller.out() == ["w1"]


def test_the_late_reply_of_an_earlier_leader_does_not_count_for_a_pipelined_read(caller: Caller) -> None:
    reads = [caller.make(name) for name in ("r1", "r2")]
    caller.make("w1")
    caller.out()
    late = caller.entries["r2"]
    caller.receive(NotLeader(None, has_quorum=True))
    caller.receive(LEADING)
    assert caller.out() == ["r1", "r2"]
    caller.answer(caller.entries["r1"].seq, 6)
    caller.answer(late.seq, 5)
    caller.answer(caller.entries["r2"].seq, 6)
    assert ([read.result() for read in reads], caller.out()) == ([6, 6], ["w1"])


def test_a_process_that_ends_gives_up_the_reads_that_its_writes_wait_for(caller: Caller) -> None:
    caller.make("r1")
    caller.make("w1")
    caller.step(caller.tracker.close_session, lambda: None)
    assert caller.out() == ["r1", "w1", "CloseSession"]


@pytest.mark.parametrize("flags", [MethodFlag.PARKS, MethodFlag.PLAIN])
def test_a_parked_call_has_had_its_turn(caller: Caller, flags: int) -> None:
    """A method without the flag may wait too, after an upgrade."""
    caller.make("w1", flags=flags)
    caller.make("r1", waits=True)
    if not flags:
        caller.pass_time(0)
    assert caller.out() == ["w1", "EndWait"]
    caller.reply("EndWait")
    assert caller.out() == ["r1"]
    assert caller.tracker.may_bypass_loop(PendingCall(Delete(1)))


def test_the_reply_to_a_blocking_write_shows_that_only_earlier_writes_have_had_their_turn(caller: Caller) -> None:
    for name, waits in (("w1", False), ("w2", True), ("r1", True), ("w3", False), ("r2", True)):
        caller.make(name, waits=waits)
    caller.out()
    caller.reply("w2")
    assert caller.out() == ["r1"]
    assert not caller.tracker.may_bypass_loop(PendingCall(Delete(1)))


def test_a_read_waits_for_the_cancellation_that_follows_a_blocking_write(caller: Caller) -> None:
    first = caller.make("w1")
    caller.make("w2", waits=True)
    caller.step(caller.tracker.cancel, first)
    caller.make("r1", waits=True)
    caller.out()
    caller.reply("w2")
    assert caller.out() == []
    caller.reply("Cancel")
    assert caller.out() == ["r1"]


@pytest.mark.parametrize("name", ["w1", "r1"])
def test_a_call_that_is_cancelled_in_the_line_is_not_sent_and_clears_nothing_else(caller: Caller, name: str) -> None:
    caller.make(name)
    caller.step(caller.tracker.cancel, caller.make("r2" if name == "w1" else "w2"))
    assert (caller.out(), caller.tracker.may_bypass_loop(PendingCall(Delete(1)))) == ([name], False)
    caller.reply(name)
    assert (caller.out(), caller.tracker.may_bypass_loop(PendingCall(Delete(1)))) == ([], True)


def test_a_blocking_read_that_is_sent_again_does_not_wait_for_later_calls(caller: Caller) -> None:
    first = caller.make("r1", waits=True)
    caller.make("w1")
    caller.make("r2", waits=True)
    caller.out()
    caller.step(caller.tracker._requeue, first)
    assert caller.out() == ["r1"]


def test_a_call_that_is_sent_again_is_not_overtaken_by_the_next(caller: Caller) -> None:
    first = caller.make("w1", waits=True)
    caller.out()
    caller.tracker._requeue(first)
    caller.make("w2")
    assert caller.out() == ["w1", "w2"]


def test_a_pipelined_read_that_was_not_sent_is_not_early() -> None:
    read = PendingCall(Call(1, "r1", "1", b""), readonly=True, is_blocked=False)
    assert not CallOrder().is_early(read)


def test_a_write_that_came_too_early_is_sent_again_behind_the_refused_one(caller: Caller) -> None:
    caller.make("w1")
    second = caller.make("w2")
    caller.out()
    caller.receive(Busy(SESSION, 1))
    caller.refuse("w2", OUT_OF_ORDER)
    assert (caller.out(), second.outcome) == ([], None)
    caller.pass_time(1)
    assert caller.out() == ["w1", "w2"]


def test_a_no_op_takes_the_place_of_a_write_that_is_given_up(caller: Caller) -> None:
    calls = [caller.make(name) for name in ("w1", "w2", "w3")]
    caller.out()
    caller.receive(NotLeader(None, has_quorum=True))
    caller.step(caller.tracker.cancel, calls[1])
    caller.receive(LEADING)
    assert caller.out() == ["w1", "Acknowledge", "w3", "Cancel"]
    assert caller.entries["Acknowledge"].seq == caller.entries["w2"].seq
    assert caller.after("Acknowledge") == ["w1"]


def test_a_write_that_was_never_sent_leaves_nothing(caller: Caller) -> None:
    caller.receive(NotLeader(None, has_quorum=True))
    first = caller.make("w1")
    caller.make("w2")
    caller.step(caller.tracker.timeouts.time_out, first)
    caller.receive(LEADING)
    assert (caller.out(), caller.entries["w2"].after) == (["w2"], ())


def test_a_write_that_the_leader_was_too_busy_for_is_not_acknowledged_out_of_turn(caller: Caller) -> None:
    """The acknowledgement would tell the state machine that the writes behind it may run."""
    caller.make("w1")
    second = caller.make("w2")
    caller.out()
    for seq in (1, 2):
        caller.receive(Busy(SESSION, seq))
    caller.step(caller.tracker.timeouts.time_out, second)
    with pytest.raises(CallTimeout):
        second.result()
    assert caller.acks() == ()


def test_a_deferred_call_keeps_its_number_and_is_refused_in_the_end(sent: Sent) -> None:
    caller = Caller(sent, quorum_timeout_s=1e-6)
    call = caller.make("w1")
    caller.out()
    first = caller.entries["w1"]
    for may_defer in (True, False):
        caller.refuse("w1", DEFERRED)
        caller.pass_time(10 if may_defer else 20)
        assert (caller.out(), caller.entries["w1"]) == (["w1"], replace(first, may_defer=may_defer))
    caller.refuse("w1", "Overloaded")
    with pytest.raises(Overloaded):
        call.result()


def test_the_calls_behind_a_deferred_one_do_not_each_wait_as_long_again(sent: Sent) -> None:
    caller = Caller(sent, quorum_timeout_s=1e-6)
    caller.make("w1")
    caller.out()
    caller.refuse("w1", DEFERRED)
    caller.make("w2")
    caller.refuse("w1", DEFERRED)
    caller.pass_time(10)
    assert caller.out() == ["w1", "w2"]
    assert (caller.entries["w2"].may_defer, caller.after("w2")) == (False, ["w1"])


def test_the_calls_of_an_idle_session_that_has_expired_keep_their_order_in_the_next(caller: Caller) -> None:
    caller.make("w1")
    caller.make("w2")
    caller.out()
    caller.refuse("w2", "SessionExpired", was_idle=True)
    caller.make("w3")
    assert caller.out() == []
    caller.refuse("w1", "SessionExpired", was_idle=True)
    assert caller.out() == ["OpenSession"]
    caller.answer(caller.entries["OpenSession"].seq, SESSION + 1, session=0)
    assert caller.out() == ["UpdateReferences"]
    caller.reply("UpdateReferences")
    assert caller.out() == ["w1", "w2", "w3"]


def test_a_read_behind_a_release_fails_when_there_is_no_leader(caller: Caller) -> None:
    caller.receive(NotLeader(None, has_quorum=False))
    caller.make("w1", flags=MethodFlag.RELEASES)
    read = caller.make("r1", waits=True)
    caller.pass_time(100)
    with pytest.raises(QuorumLost):
        read.result()
    caller.receive(LEADING)
    assert caller.out() == ["w1"]


# Calls whose arguments are not ready.


def test_a_call_without_its_arguments_holds_back_all_threads_calls_to_that_object(caller: Caller) -> None:
    held = caller.make("w1", awaits_dependencies=True)
    caller.make("w2")
    caller.make("w3", owner="1/5")  # An asyncio task of the same thread.
    caller.make("w4", about=SECOND)
    caller.make("w5", owner="2")
    caller.make("w6", flags=MethodFlag.RELEASES)
    caller.make("w7", owner=f"1{IN_TASK}next")  # This Ray task may be the one that computes the argument.
    assert caller.out() == ["w4", "w6", "w7"]
    caller.step(caller.tracker.complete, held, held.command)
    assert caller.out() == ["w1", "w2", "w3", "w5"]


@pytest.mark.parametrize("begins", [False, True])
def test_a_caller_knows_that_its_call_is_held_back_before_the_loop_does(caller: Caller, begins: bool) -> None:
    held, same, other = (
        PendingCall(Call(about.object_id, "w", "1", b""), is_blocked=False, about=about)
        for about in (FIRST, FIRST, SECOND)
    )
    tracker = caller.tracker
    tracker.await_arguments(held)
    if begins:
        caller.step(tracker.begin, held)
    assert (tracker.is_held_back(same), tracker.is_held_back(other)) == (True, False)
    caller.step(tracker.cancel, held)
    assert not tracker.is_held_back(same)


def test_an_awaited_call_without_its_arguments_holds_back_no_other_task(caller: Caller) -> None:
    caller.make("w1", owner="1/5", waits=True, awaits_dependencies=True)
    caller.make("w2", owner="1/6")
    assert caller.out() == ["w2"]


def test_a_call_that_times_out_without_its_arguments_frees_those_behind_it(caller: Caller) -> None:
    held = caller.make("w1", awaits_dependencies=True)
    caller.make("w2")
    caller.step(caller.tracker.timeouts.time_out, held)
    caller.step(caller.tracker.complete, held, held.command)
    assert caller.out() == ["w2"]
    with pytest.raises(CallTimeout, match="waited for an ObjectRef"):
        held.result()


@pytest.mark.parametrize(("cls", "is_allowed"), [(Counter, False), (Map, False), (Queue, True), (Lock, True)])
def test_calls_pass_by_default_only_in_objects_that_make_callers_wait(cls: type, is_allowed: bool) -> None:
    methods = method_flags(cls)
    info = ObjectInfo(1, None, cls.__name__, methods, about=with_declarations(About(), cls, methods))
    assert allows_out_of_order(info) == is_allowed


async def test_a_process_that_ends_gives_up_its_waiting_terminate_and_says_so(
    caller: Caller, caplog: pytest.LogCaptureFixture
) -> None:
    named = replace(FIRST, name="writer")
    caller.make("w1", flags=MethodFlag.PARKS, about=named)
    caller.make("terminate", is_terminate=True, about=named)
    caller.step(caller.tracker.close_session, lambda: None)
    assert caller.out() == ["w1", "CloseSession"]
    caller.refuse("w1", "OutcomeUnknown")
    assert "terminate" not in caller.out()
    assert "'writer' is not deleted" in caplog.text
