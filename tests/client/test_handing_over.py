"""A client in a hand-over to another cluster: it waits while there is progress, and no longer."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from concoord_ray.client import leader_connection, pending_call, sleep_and_wake
from concoord_ray.client.pending_call import AWAITS_LOSS, PARKS, RELEASES, PendingCall
from concoord_ray.client.sleep_and_wake import PausingTimeout
from concoord_ray.errors import CallTimeout, OutcomeUnknown, QuorumLost
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import HandingOver, KeepAlive, Leading, NotLeader
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.peers import Peers, Target
from concoord_ray.roles.messaging.member_directory import MembersChanged, Moved
from tests.client.test_call_lifecycle import Process, acquire
from tests.client.test_call_timeouts import Caller
from tests.support.roles import LEADER, NoDiscovery, Sent


class Waiting(Caller):
    """A process with the default timeouts, whose leader can stop serving."""

    def __init__(self, sent: Sent, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(sent, monkeypatch)
        for module in (leader_connection, pending_call, sleep_and_wake):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now_s))

    def starts(self, flags: int = PARKS, timeout_s: float | None = None) -> PendingCall:
        call = PendingCall(acquire("1"), flags=flags, timeout_s=timeout_s)
        self.tracker.begin(call)
        self.tracker.flush()
        return call

    def waits(self, seconds: float, *, has_progress: bool) -> None:
        """Go on without a leader. With ``has_progress`` a replica answers each probe with ``HandingOver``."""
        self.receive(NotLeader(None, has_quorum=True))
        for _ in range(round(seconds * 10)):
            self.pause(0.1)
            self.tracker.tick(self.now_s)
            for _, message in self.taken():
                if has_progress and isinstance(message, KeepAlive):
                    self.tracker.receive(LEADER, [HandingOver.answering(message, 1.0)])


@pytest.fixture
def caller(sent: Sent, monkeypatch: pytest.MonkeyPatch) -> Waiting:
    return Waiting(sent, monkeypatch)


def in_flight(caller: Waiting) -> list[PendingCall]:
    """Start a call of each kind that a timer of the client would end."""
    others = ((PARKS, None), (PARKS, 1.0), (RELEASES, 15.0), (PARKS | AWAITS_LOSS, None))
    return [caller.tries(), *(caller.starts(*each) for each in others)]


def test_no_call_ends_while_there_is_progress_and_the_next_leader_has_time_to_answer(caller: Waiting) -> None:
    started = in_flight(caller)
    caller.waits(5.0, has_progress=True)
    started += [caller.tries(), caller.starts()]
    patience = PausingTimeout(15.0, caller.tracker.is_handing_over)
    caller.waits(70.0, has_progress=True)
    assert not patience.is_over()
    caller.receive(Leading())
    for _ in range(15):
        caller.pause(0.1)
        caller.tracker.tick(caller.now_s)
    assert [call.outcome for call in started] == [None] * len(started)
    assert not caller.tracker.may_have_expired()
    assert not patience.is_over()


def test_all_calls_end_once_there_is_no_more_progress(caller: Waiting) -> None:
    *started, lost = in_flight(caller)
    caller.waits(30.0, has_progress=True)
    unsent = caller.starts()
    caller.waits(9.0, has_progress=False)
    assert lost.result() is True
    assert [call.outcome for call in (*started, unsent)] == [None] * 5
    caller.waits(10.0, has_progress=False)
    for call in started:
        with pytest.raises(OutcomeUnknown):
            call.result()
    with pytest.raises(QuorumLost, match="being handed over"):
        unsent.result()


def test_a_call_that_was_never_sent_keeps_its_deadline(caller: Waiting) -> None:
    caller.waits(1.0, has_progress=True)
    call = caller.starts(timeout_s=1.0)
    caller.waits(1.2, has_progress=True)
    with pytest.raises(CallTimeout, match=r"no effect.*being handed over"):
        call.result()


def test_a_lease_that_ran_out_before_the_hand_over_is_not_renewed_by_it(caller: Waiting) -> None:
    caller.pause(11.0)
    caller.starts()
    caller.waits(3.0, has_progress=True)
    assert caller.tracker.is_handing_over()
    assert caller.tracker.may_have_expired()


def test_an_answer_that_was_long_on_its_way_renews_nothing(caller: Waiting) -> None:
    probe = KeepAlive(0, int(caller.now_s * 1e9))
    caller.waits(9.0, has_progress=False)
    caller.tracker.receive(LEADER, [HandingOver.answering(probe, 0.0)])
    caller.waits(2.0, has_progress=False)
    assert caller.tracker.may_have_expired()


def test_a_client_that_was_sent_on_goes_to_a_third_run_and_never_back(
    sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    blue, green, third = (Target(Member(Role.REGISTRY, 0, each), Address("a host", each)) for each in (1, 2, 3))
    aimed: dict[Role, dict[Member, Address]] = {}
    monkeypatch.setattr(Peers, "set_targets", lambda _, role, targets: aimed.update({role: dict(targets)}))
    monkeypatch.setattr(Peers, "targets", lambda _, role: aimed.get(role, {}))
    process = Process(sent)

    def after_finding(*found: Target | None) -> dict[Member, Address]:
        answers = list(found)

        async def registries(_: NoDiscovery) -> dict[int, tuple[Address, int]]:
            if (answer := answers.pop(0)) is None:
                raise MembersChanged
            return {0: (answer.address, answer.member.incarnation)}

        monkeypatch.setattr(NoDiscovery, "registries", registries)
        asyncio.run(process.tracker.messenger._look_for_registries())
        return aimed[Role.REGISTRY]

    assert after_finding(blue) == dict([blue])
    process.receive(Moved((green,)))
    assert after_finding(blue) == after_finding(None, green) == dict([green])
    assert after_finding(None, third) == dict([third])
