"""Watchers get every change once and in order, or are told that they have fallen behind."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray import CallTimeout, Change, HistoryLost
from concoord_ray.objects import AtomicLong, AtomicReference, Map, values, watch_history
from concoord_ray.runtime.methods import readonly
from tests.executor.state_machine.log import calling, error
from tests.objects.calls import RestoredStory, Story
from tests.support.local import local_ensemble

KEYS, VALUES = st.sampled_from("abc"), st.integers(0, 2)
WRITES = st.one_of(
    st.tuples(st.sampled_from(["put", "put_if_absent", "setdefault", "replace"]), KEYS, VALUES, st.integers(1, 5)),
    st.tuples(st.sampled_from(["set", "pop", "remove_if_same"]), KEYS, VALUES),
    st.tuples(st.just("update"), st.dictionaries(KEYS, VALUES)),
    st.just(("clear",)),
)


@settings(max_examples=25)
@given(st.lists(WRITES, max_size=8))
def test_the_changes_add_up_to_the_map(writes: list[tuple[Any, ...]]) -> None:
    story = RestoredStory(Map, {"a": 9})
    copy: dict[str, int] = {}
    version = 0
    for write in writes:
        story.call("writer", *write)
        story.passes(1)
        for change in story.call("reader", "changes", version, 0):
            version += 1
            assert change.version == version
            if change.deleted:
                del copy[change.key]
            else:
                copy[change.key] = change.value
        assert list(copy.items()) == story.read("items")


def test_waiting_readers_wake_for_writes_expiries_and_their_timeouts() -> None:
    story = RestoredStory(Map)
    for reader in "ab":
        story.waits(reader, "changes", 0)
    assert story.wakes("c", "set", "k", 1, ttl=5) == {reader: [Change(1, "k", 1)] for reader in "ab"}
    story.waits("a", "changes", 1)
    story.waits("b", "changes", 1, timeout=1)
    assert [story.passes(1), story.passes(4)] == [{"b": []}, {"a": [Change(2, "k", None, deleted=True)]}]


def test_history_is_bounded_by_writes_and_bytes_but_has_all_of_the_last(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story(Map)
    story.call("a", "keep_history", 2)
    for n in range(3):
        story.call("a", "set", "k", n)
    assert [each.value for each in story.call("a", "changes", 1)] == [1, 2]
    monkeypatch.setattr(watch_history, "_MAX_BYTES", 10_000)
    story.call("a", "update", dict.fromkeys("xyz", bytes(20_000)))
    assert [each.key for each in story.call("a", "changes", 3)] == list("xyz")
    for version, why in ((2, "fallen behind"), (7, "another object")):
        error = story.fails("a", "changes", version)
        assert (type(error), why in str(error)) == (HistoryLost, True)


def burst(story: Story, writes: int) -> None:
    """Make this many writes in one slot."""
    writer = story.session("writer")
    story.log.decide(*(writer.entry(calling(story.object_id, "set", "k", n)) for n in range(writes)))


def kept(story: Story) -> int:
    return len(story.log.machines[1].objects.instances()[0][1]._history._changes)


def test_a_reader_that_has_waited_for_long_gets_all_of_a_burst() -> None:
    story = Story(Map)
    story.waits("reader", "changes", 0)
    story.passes(3600)
    burst(story, 1200)
    assert [each.value for each in story.call("reader", "changes", 1, limit=2000)] == list(range(1, 1200))


def test_changes_are_kept_for_the_slowest_active_reader_and_no_longer() -> None:
    story = RestoredStory(Map)
    story.call("a", "keep_history", 2)
    for reader in ("fast", "slow"):
        story.call("a", "version", reader=reader)
    burst(story, 10)
    for version in range(4):
        story.passes(29)
        story.call("a", "changes", story.call("a", "version"), 0, reader="fast")
        assert story.call("a", "changes", version, limit=1, reader="slow") == [Change(version + 1, "k", version)]
        burst(story, 1)
        assert kept(story) == 11
    story.passes(30)
    burst(story, 1)
    assert kept(story) == 2
    assert isinstance(story.fails("a", "changes", 4, reader="slow"), HistoryLost)


def test_an_active_reader_does_not_lift_the_limit_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_history, "_MAX_BYTES", 10_000)
    story = Story(Map)
    story.waits("reader", "changes", 0)
    burst(story, 100)
    assert isinstance(story.fails("reader", "changes", 1), HistoryLost)


def test_a_watch_asks_for_fewer_changes_if_they_do_not_fit_into_a_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    with local_ensemble(monkeypatch, max_frame_bytes=1 << 20) as here:
        blobs = here.make(Map)
        changes = blobs.watch(timeout=20)
        for n in range(12):
            blobs.set(n, bytes([n]) * 200_000)
        assert [next(changes).key for _ in range(12)] == list(range(12))


def test_a_change_in_place_does_not_rewrite_history() -> None:
    story = RestoredStory(AtomicReference, [1])
    story.call("a", "version")
    story.call("a", "alter_and_get", lambda items: items.append(2) or items)
    assert [each.value for each in story.call("a", "changes", 0)] == [[1], [1, 2]]


def test_a_watch_starts_when_it_is_made_and_goes_on_after_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    async def follow(number: Any) -> None:
        changes = await number.watch.aio()
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(changes), 0.01)
        await number.set.aio(9)
        assert (await anext(changes)).value == 9

    with local_ensemble(monkeypatch) as here:
        number = here.make(AtomicLong, 5)
        from_start = number.watch(0)
        number.set(5)
        assert [next(from_start).value, number.version()] == [5, 2]
        changes = number.watch(timeout=0)
        with pytest.raises(CallTimeout):
            next(changes)
        number.add_and_get(1)
        number.compare_and_set(0, 1)
        number.compare_and_set(6, 7)
        assert next(changes).value == 6
        assert next(number.watch(changes.version)).value == 7
        asyncio.run(follow(number))


def test_a_watch_raises_call_timeout_without_a_leader_too_and_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    with local_ensemble(monkeypatch, cancel_timeout_s=0.5, quorum_timeout_s=3600) as here:
        values = here.make(Map)
        watch = values.watch(timeout=0.2)
        here._replica.is_leading = False  # It falls silent, so the next call is sent.
        with pytest.raises(CallTimeout, match="still usable"):
            next(watch)
        here.lead(leads=False)
        here.lead()
        values.set("a", 1)
        assert next(watch).key == "a"


class Peeking(values.Map[str, int]):
    @readonly
    def peek(self) -> Any:
        return self.version()


def test_a_read_cannot_begin_a_history() -> None:
    """It would begin on one replica alone."""
    story = Story(Peeking)
    assert isinstance(error(story.session("reader").read(story.object_id, "peek")), TypeError)


def test_a_limit_of_no_changes_or_no_writes_is_refused() -> None:
    story = Story(Map)
    assert story.does("a", "changes", 0, limit=0) == story.does("a", "keep_history", 0) == {"a": ValueError}


@pytest.mark.parametrize("lacking_bytes", [0, 1])
def test_a_write_counts_as_its_arguments_and_its_changes(monkeypatch: pytest.MonkeyPatch, lacking_bytes: int) -> None:
    write_bytes = len(calling(1, "set", "key", 1).args) + watch_history._CHANGE_BYTES
    monkeypatch.setattr(watch_history, "_MAX_BYTES", 2 * write_bytes - lacking_bytes)
    story = Story(Map)
    story.call("reader", "version")
    for value in (1, 2):
        story.call("writer", "set", "key", value)
    assert (story.does("reader", "changes", 0) == {"reader": HistoryLost}) is bool(lacking_bytes)


def test_a_watch_of_a_key_or_prefix_wakes_only_for_those() -> None:
    story = RestoredStory(Map)
    for reader, key, prefix in (("key", "ab", None), ("text", None, "a"), ("tuple", None, ("a",)), ("zero", 0, None)):
        story.waits(reader, "changes", 0, key=key, prefix=prefix)
    assert [story.wakes("writer", "set", key, 1) for key in ("b", "", b"ab", ("b", "a"), 5)] == [{}] * 5
    assert story.wakes("writer", "set", "ab", 1) == {reader: [Change(6, "ab", 1)] for reader in ("key", "text")}
    assert story.wakes("writer", "set", ("a", 1), 1) == {"tuple": [Change(7, ("a", 1), 1)]}
    assert story.wakes("writer", "set", 0, 1) == {"zero": [Change(8, 0, 1)]}


@settings(max_examples=25)
@given(st.lists(WRITES, max_size=8), st.lists(WRITES, max_size=8), st.integers(1, 3))
def test_a_watch_of_a_key_has_its_changes_from_any_version(early: list[Any], late: list[Any], limit: int) -> None:
    story = Story(Map)
    for write in [("version",), *early]:
        story.call("writer", *write)
    story.call("reader", "version", key="a")
    for write in late:
        story.call("writer", *write)
    everything = story.call("reader", "changes", 0, 0)
    for version in [*range(len(everything), -1, -1), *range(len(everything))]:
        wanted = [each for each in everything[version:] if each.key == "a"]
        assert story.call("reader", "changes", version, 0, limit=limit, key="a") == wanted[:limit]


@pytest.mark.parametrize("only", [{"key": "mine"}, {"prefix": "m"}])
@pytest.mark.parametrize("resumes", [False, True])
def test_other_keys_push_nothing_out_of_a_watch_however_long_it_pauses(only: dict[str, str], resumes: bool) -> None:
    story = RestoredStory(Map, {"k": 0})
    story.call("writer", "keep_history", 2)
    if resumes:
        assert story.call("reader", "changes", 0, 0, **only) == []
    start = 0 if resumes else story.call("reader", "version", **only)
    story.passes(3600)
    for write in (("mine", 1), ("mine", 2)):
        burst(story, 10)
        story.call("writer", "set", *write)
    burst(story, 10)
    assert [each.value for each in story.call("reader", "changes", start, **only)] == [1, 2]
    story.passes(3600)
    story.call("writer", "set", "mine", 3)
    assert isinstance(story.fails("reader", "changes", start, **only), HistoryLost)
    assert isinstance(story.fails("reader", "changes", 1000, **only), HistoryLost)


def test_the_histories_of_keys_are_bounded_in_number_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_history, "_SELECTIONS", 4)
    monkeypatch.setattr(watch_history, "_MAX_BYTES", 4000)
    story = Story(Map)
    story.waits("patient", "changes", 0, key="k")
    for key in range(20):
        story.call("brief", "changes", 0, 0, key=key)
        story.passes(31)
    selections = story.log.machines[0].objects.instances()[0][1]._history._selections
    assert len(selections) <= 4
    assert story.wakes("writer", "set", "k", 1) == {"patient": [Change(1, "k", 1)]}
    burst(story, 100)
    assert len(selections[None, "k"]._changes) < kept(story) / 2


@pytest.mark.parametrize(
    ("cls", "only"),
    [(Map, {"key": "a", "prefix": "a"}), (Map, {"prefix": 5}), (Map, {"key": []}), (AtomicLong, {"key": 1})],
)
def test_a_watch_that_could_match_nothing_is_refused(cls: type, only: dict[str, Any]) -> None:
    assert Story(cls).does("a", "version", **only) == {"a": TypeError}


def test_a_handle_watches_a_key_or_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    with local_ensemble(monkeypatch) as here:
        servers = here.make(Map)
        of_key, of_prefix = servers.watch(key="db", timeout=20), asyncio.run(servers.watch.aio(prefix="web/"))
        servers.update({"web/1": 1, "db": 2, "other": 3, "web/2": 4})
        assert [next(of_key).value, next(of_prefix).value, next(of_prefix).value] == [2, 1, 4]


@pytest.mark.parametrize("of_keys", [False, True])
def test_many_watchers_are_woken_in_turns_and_miss_nothing(monkeypatch: pytest.MonkeyPatch, of_keys: bool) -> None:
    monkeypatch.setattr(watch_history, "_WAKEUPS", 2)
    story = RestoredStory(Map)
    story.call("writer", "keep_history", 1)
    for key in "abcdef":
        story.waits(key, "changes", 0, 0.005 if key == "f" else None, key=key if of_keys else None)
    first = {key: [Change(n, key, 0) if of_keys else Change(1, "a", 0)] for n, key in enumerate("abcdef", 1)}
    turns = [story.wakes("writer", "update", dict.fromkeys("abcdef", 0))]
    for value in (1, 2):
        assert story.wakes("writer", "set", "e", value) == {}
    turns += [story.passes(0.01), story.passes(0.01)]
    assert turns == [{key: first[key] for key in turn} for turn in ("ab", "fcd", "e")]
    later = story.call("e", "changes", first["e"][0].version, key="e" if of_keys else None)
    assert [each.value for each in later[-2:]] == [1, 2]


def test_a_watcher_that_waits_for_its_turn_sees_no_later_change_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_history, "_WAKEUPS", 1)
    story = RestoredStory(AtomicReference)
    for reader in "ab":
        story.waits(reader, "changes", 1)
    story.wakes("writer", "set", [1])
    story.call("writer", "apply", lambda items: items.append(2))
    assert story.passes(1) == {"b": [Change(2, None, [1])]}
