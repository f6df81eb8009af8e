"""Bursts carry the same messages in the same order, and fit into a frame."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray.config import Config
from concoord_ray.protocol.client_messages import Burst, Busy, Leading, Read, Reply, Request, ServiceMessage
from concoord_ray.protocol.commands import Entry, Outcome
from concoord_ray.roles.messaging.wire import decode, encode, in_bursts
from tests.support.roles import one_by_one

LONG = st.just(2**62)
DATA = st.sampled_from([b"", bytes(20), bytes(300), bytes(900)])
ENTRIES = st.builds(Entry, LONG, LONG, st.sampled_from([(), ((2**62, 2**62),) * 3]), DATA)
MESSAGES = st.one_of(
    st.builds(Request, ENTRIES),
    st.builds(Read, ENTRIES),
    st.builds(Reply, LONG, LONG, st.just(Outcome.PLAIN), DATA),
    st.sampled_from([Leading(), Busy(1, 2)]),
)


@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from("aaab"), MESSAGES)))
def test_bursts_keep_messages_order_and_the_frame_limit(messages: list[tuple[str, ServiceMessage]]) -> None:
    frames = [(to, encode(message)) for to, message in in_bursts(messages, Config(max_frame_bytes=1024))]
    assert all(len(payload) <= 1024 for _, payload in frames)
    assert [(to, each) for to, payload in frames for each in one_by_one(decode(payload))] == messages


def test_successive_replies_to_one_client_are_one_burst() -> None:
    one, two, three = (Reply(1, seq, Outcome.PLAIN, b"") for seq in range(3))
    assert in_bursts([("a", one), ("a", two), ("b", three)], Config()) == [("a", Burst([one, two])), ("b", three)]
