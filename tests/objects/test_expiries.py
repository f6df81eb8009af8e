"""A grant with a ``ttl`` ends after that time, its holder is told, and its late release frees nothing."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray.errors import GrantLost
from concoord_ray.objects import BoundedSemaphore, Condition, Lock, RLock, RWLock, Semaphore, expiries
from concoord_ray.protocol.callers import NO_JOB, BlockId
from tests.executor.state_machine.log import Handle
from tests.objects.calls import RestoredStory, Story

EXCLUSIVE = pytest.mark.parametrize(
    ("cls", "acquire", "release"),
    [
        *((cls, "acquire", "release") for cls in (Lock, RLock, Semaphore, BoundedSemaphore)),
        (RWLock, "acquire_write", "release_write"),
    ],
)


def holders(story: Story) -> list[str]:
    return [each.owner for each in story.read("inspect").holders]


def is_clean(story: Story) -> bool:
    """Return whether no alarm is set, and no session holds anything."""
    sessions = story.log.machines[1].state.sessions.values()
    return story.log.applied.next_deadline_ns is None and not any(each.holdings for each in sessions)


@EXCLUSIVE
@pytest.mark.parametrize("successor", ["another:next", "hung:next"])
def test_a_hung_holder_loses_its_grant_and_cannot_extend_or_release_its_successors(
    cls: type, acquire: str, release: str, successor: str
) -> None:
    story = RestoredStory(cls)
    story.does("hung", acquire, ttl=5)
    assert story.does("hung", "lost") == story.does(successor, acquire, ttl=5) == story.waits_for(4.9) == {}
    assert len(story.read("inspect").awaiting_loss) == 1
    assert story.waits_for(0.1) == {"hung.lost": True, successor: True}
    assert story.does("hung", "lost") == {"hung.lost": True}
    assert story.does("hung", "extend", 60) == {"hung": GrantLost}
    assert "too late" in str(story.fails("hung", release))
    story.waits_for(4.9)
    assert holders(story) == ["next"], "the time counts from the grant"
    story.does(successor, "lost")
    assert story.does(successor, release) == {successor: None, f"{successor}.lost": False}
    assert story.does("hung", "lost") == {"hung.lost": GrantLost}
    assert is_clean(story)


@EXCLUSIVE
@pytest.mark.parametrize("how", ["cancel", "end"])
@pytest.mark.parametrize("after_s", [1, 5])
def test_a_ttl_leaves_nothing_after_a_cancel_or_the_end_of_its_holder(
    cls: type, acquire: str, release: str, how: str, after_s: int
) -> None:
    story = RestoredStory(cls)
    story.does("a", acquire, ttl=5)
    story.waits_for(after_s)
    getattr(story, how)("a")
    assert is_clean(story)
    assert [story.call(who, acquire, blocking=False) for who in "bc"] == [True, False]


@EXCLUSIVE
def test_a_holder_may_leave_an_expired_grant_unreleased_and_acquire_again(
    cls: type, acquire: str, release: str
) -> None:
    story = Story(cls)
    story.call("a", acquire, ttl=1)
    story.passes(1)
    story.call("a", acquire)
    assert story.does("a", "lost") == {}
    assert story.does("a", release) == {"a": None, "a.lost": False}


@EXCLUSIVE
def test_lost_tells_of_the_end_of_a_ray_task(cls: type, acquire: str, release: str) -> None:
    story = Story(cls)
    story.does("w:1@task", acquire)
    story.does("w:1@task", "lost")
    assert story.does("w:1@another", "lost") == {"w:1@another.lost": GrantLost}
    assert story.end("w", task="task") == {"w:1@task.lost": True}


@EXCLUSIVE
@pytest.mark.parametrize(
    ("ttl", "error"), [(0, ValueError), (-1, ValueError), (float("nan"), ValueError), ("1", TypeError)]
)
def test_a_bad_ttl_is_refused(cls: type, acquire: str, release: str, ttl: Any, error: type) -> None:
    story = Story(cls)
    assert (story.does("a", acquire, ttl=ttl), holders(story)) == ({"a": error}, [])


@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_late_release_by_another_thread_of_the_holder_frees_nothing(cls: type) -> None:
    story = Story(cls)
    story.does("a:1", "acquire", ttl=1)
    story.does("b", "acquire")
    story.waits_for(1)
    assert (story.does("a:2", "release"), holders(story)) == ({"a:2": GrantLost}, ["main"])


OUTER = BlockId("1", 1, job=5, is_named=True)
INNER = BlockId("1", 2, job=5, is_named=True)
GRANTS = {"outer": ("a:1", OUTER), "inner": ("a:1", INNER), "other": ("a:2", None)}
#: A call's caller, block and name, and the one of the ``GRANTS`` that it means.
MEANT: list[Any] = [
    ("a:2", None, None, "other"),
    ("a:1", OUTER, None, "outer"),
    ("a:1", INNER, None, "inner"),
    ("a:2", OUTER, None, "outer"),
    ("a:2", BlockId("1", 2, is_open=False, job=NO_JOB), None, "other"),
    ("a:1", None, "inner", "inner"),
    ("b:1", None, "inner", "inner"),
]


def granted(ttl: int | None = 5, *, has_expired: bool = True) -> Story:
    """Return a semaphore with the ``GRANTS``, and by default an expired grant of another process."""
    story = Story(Semaphore, 4)
    for name, (who, block) in GRANTS.items():
        story.does(who, "acquire", within=block, ttl=ttl, name=name)
    if has_expired:
        story.does("c", "acquire", ttl=1, name="expired")
    story.passes(1)
    return story


def names(story: Story) -> list[str]:
    return [each.name for each in story.read("inspect").holders]


@pytest.mark.parametrize(("who", "block", "name", "meant"), MEANT)
def test_an_extension_renews_only_the_grant_that_it_means(who: str, block: Any, name: Any, meant: Any) -> None:
    story = granted()
    assert story.does(who, "extend", 60, within=block, name=name) == {who: True}
    story.passes(5)
    assert names(story) == [meant]


@pytest.mark.parametrize(("who", "block", "name", "meant"), MEANT)
def test_a_release_frees_only_the_grant_that_it_means(who: str, block: Any, name: Any, meant: Any) -> None:
    for story in (granted(), granted(None, has_expired=False)):
        assert story.does(who, "release", within=block, name=name) == {who: None}
        assert names(story) == [each for each in GRANTS if each != meant]


@pytest.mark.parametrize(("who", "block", "name", "meant"), MEANT)
@pytest.mark.parametrize("order", [("other", "inner", "outer"), ("outer", "inner", "other")])
def test_lost_waits_until_the_grant_that_it_means_has_ended(
    who: str, block: Any, name: Any, meant: Any, order: Any
) -> None:
    expiring, releasing = granted(), granted()
    assert [each.does(who, "lost", within=block, name=name) for each in (expiring, releasing)] == [{}, {}]
    for each in order:
        expiring.does("x", "extend", 1, name=each)
        assert expiring.waits_for(1).get(f"{who}.lost") is (True if each == meant else None)
        assert releasing.does("x", "release", name=each).get(f"{who}.lost") is (False if each == meant else None)


@pytest.mark.parametrize(
    ("block", "name", "told"),
    [
        (BlockId("1", 2, is_exact=True, is_open=False), None, [GrantLost, GrantLost, GrantLost]),
        (None, "unknown", [RuntimeError, GrantLost, GrantLost]),
        (None, "expired", [True, GrantLost, GrantLost]),
    ],
)
def test_a_call_that_means_no_live_grant_changes_nothing(block: Any, name: Any, told: Any) -> None:
    story, calls = granted(), {"lost": (), "extend": (1,), "release": ()}
    assert [story.does("a:3", each, *calls[each], within=block, name=name).popitem()[1] for each in calls] == told
    story.passes(1)
    assert (names(story), story.read("value")) == ([*GRANTS], 1)


@pytest.mark.parametrize("has_expired", [False, True])
def test_without_a_ttl_any_thread_may_signal_but_a_name_releases_only_its_own_permits(has_expired: bool) -> None:
    story = granted(None, has_expired=has_expired)
    assert story.does("a:1", "release", 2, name="inner") == {"a:1": RuntimeError}
    assert story.does("a:3", "release", within=BlockId("1", 2, is_open=False)) == {"a:3": None}
    story.does("b", "acquire", name="inner")
    assert story.does("b", "release", name="inner") == {"b": RuntimeError}
    assert names(story) == ["outer", "inner", "inner"]


@pytest.mark.parametrize("cls", [Lock, RLock])
def test_a_release_for_an_earlier_grant_leaves_a_lock_held(cls: type) -> None:
    story, ended = Story(cls), BlockId("1", 1, is_exact=True, is_open=False)
    token = story.does("a", "acquire_fenced", name="first")["a"]
    assert [story.does("a", "release", token)["a"] for _ in range(2)] == [None, GrantLost]
    story.does("a:2", "acquire", name="second")
    assert story.does("a", "release", token, name="second") == {"a": TypeError}
    assert story.does("a", "release", name="first") == story.does("a", "release", within=ended) == {"a": GrantLost}
    assert names(story) == ["second"]


def test_the_readers_of_an_rwlock_lose_their_grants_one_by_one() -> None:
    story = Story(RWLock)
    for thread in "12":
        story.does(f"a:{thread}", "acquire_read", ttl=int(thread), name=thread)
        assert story.does(f"a:{thread}", "lost") == story.does(f"b:{thread}", "lost", name=thread) == {}
    assert story.waits_for(1) == {"a:1.lost": True, "b:1.lost": True}
    assert story.does("a:2", "release_read") == {"a:2": None, "a:2.lost": False, "b:2.lost": False}
    assert [story.does(who, "release_read")[who] for who in ("a:2", "a:1")] == [RuntimeError, GrantLost]


def test_a_token_names_an_expired_grant_in_any_process() -> None:
    story = RestoredStory(RLock)
    token = story.call("a", "acquire_fenced", ttl=2)
    story.call("a", "acquire", ttl=1)
    story.passes(1.5)
    assert story.read("locked") is True
    story.passes(0.5)
    assert story.call("b", "lost", token) is True
    assert ["ttl was over" in str(story.fails("b", "release", token)) for _ in range(3)] == [True, True, False]
    assert is_clean(story)


@pytest.mark.parametrize("cls", [Lock, RLock])
@pytest.mark.parametrize("ttl", [None, 1])
def test_after_a_forced_release_the_old_holder_is_told_and_frees_nothing(cls: type, ttl: int | None) -> None:
    story = RestoredStory(cls)
    story.call("a", "acquire", ttl=ttl)
    story.call("b", "force_release")
    story.does("b:next", "acquire")
    story.passes(2)
    assert story.call("a", "lost") is True
    for late in (story.fails("a", "extend", 5), story.fails("a", "release")):
        assert (type(late), "force_release()" in str(late)) == (GrantLost, True)
    assert story.does("b:next", "release") == {"b:next": None}
    assert is_clean(story)


@EXCLUSIVE
def test_a_holder_can_extend_its_ttl_until_that_is_over(cls: type, acquire: str, release: str) -> None:
    story = RestoredStory(cls)
    story.does("a", acquire, ttl=2)
    story.does("b", acquire, ttl=9)
    for _ in range(3):
        assert story.waits_for(1.5) == {}
        assert story.does("a", "extend", 2) == {"a": True}
    assert story.does("stranger", "extend", 60) == {"stranger": GrantLost}
    assert story.waits_for(2) == {"b": True}
    assert story.does("a", "extend", 60) == {"a": GrantLost}
    assert story.does("a", release) == {"a": GrantLost}
    assert story.does("b", "extend", 1) == {"b": True}, "an extension may shorten"
    story.waits_for(1)
    assert holders(story) == []


@pytest.mark.parametrize(("cls", "args", "acquire"), [(Semaphore, (2,), "acquire"), (RWLock, (), "acquire_read")])
@pytest.mark.parametrize(("renewer", "told", "left"), [("a:1", True, ["1"]), ("a:3", RuntimeError, [])])
def test_an_extension_renews_no_grant_of_another_thread(
    cls: type, args: Any, acquire: str, renewer: str, told: Any, left: Any
) -> None:
    story = Story(cls, *args)
    story.does("a:1", acquire, ttl=1)
    story.does("a:2", acquire, ttl=1)
    assert story.does(renewer, "extend", 60) == {renewer: told}
    story.waits_for(1)
    assert holders(story) == left


@EXCLUSIVE
def test_a_bad_extension_changes_nothing(cls: type, acquire: str, release: str) -> None:
    story = Story(cls)
    story.call("a", acquire)
    errors = [type(story.fails("a", "extend", seconds)) for seconds in (1, 0, -1, None)]
    assert errors == [RuntimeError, ValueError, ValueError, TypeError]
    story.passes(2)
    assert holders(story) == ["main"]


def test_a_multilock_extends_all_of_its_locks_or_none() -> None:
    story = RestoredStory(Lock)
    other = story.session("a").create(Lock)
    token = story.call("a", "acquire_all", [Handle(other)], ttl=1)
    assert story.call("b", "extend_all", [Handle(other)], 3, token) is True
    story.passes(2)
    assert story.does("b", "force_release", of=other) == {"b": True}
    assert type(story.fails("a", "extend_all", [Handle(other)], 60)) is GrantLost
    story.passes(1)
    assert story.read("locked") is False


@pytest.mark.parametrize("meanwhile", ["locked", "force_release"])
def test_a_lock_lingers_no_longer_than_its_ttl(meanwhile: str) -> None:
    story = RestoredStory(Lock)
    story.call("a", "acquire", ttl=1, linger=60)
    story.end("a")
    assert story.call("b", meanwhile) is True
    story.passes(1)
    assert (story.read("locked"), is_clean(story)) == (False, True)
    assert story.log.machines[1].objects.instances()[0][1]._expiries._expired == {}


def test_all_locks_of_a_multilock_expire() -> None:
    story = RestoredStory(Lock)
    others = [Handle(story.session("a").create(Lock))]
    story.call("a", "acquire_all", others, ttl=1)
    story.does("b", "acquire_all", others, fenced=False)
    assert story.waits_for(1) == {"b": True}
    assert "2 of 2 locks" in str(story.fails("a", "release_all", others))


def test_the_ttl_starts_again_after_a_conditions_wait() -> None:
    story = RestoredStory(Lock)
    condition = story.session("a").create(Condition, Handle(story.object_id))
    token = story.does("a", "acquire_fenced", within=BlockId("main", 1), ttl=2, name="kept")["a"]
    story.does("a", "wait", 10, of=condition, within=BlockId("main", 2))
    assert (story.waits_for(10), names(story)) == ({"a": False}, ["kept"])
    assert story.does("a", "lost", token) == story.does("a:2", "lost", within=BlockId("main", 1)) == {}
    assert [story.waits_for(1), story.waits_for(1)] == [{}, {"a.lost": True, "a:2.lost": True}]
    assert story.does("a", "notify", of=condition) == {"a": GrantLost}
    assert "ttl was over" in str(story.fails("a", "release", token))
    story.call("a", "acquire", ttl=1)
    story.passes(1)
    assert [story.does("a", "release", of=condition)["a"] for _ in range(2)] == [GrantLost, RuntimeError]


@pytest.mark.parametrize("inner_s", [1, 5])
def test_the_ttl_of_an_inner_block_leaves_the_outer_permit_alone(inner_s: int) -> None:
    story = Story(Semaphore, 3)
    story.call("a", "acquire")
    story.call("a", "acquire", n=2, ttl=5)
    story.passes(inner_s)
    assert story.does("a", "release", 2) == {"a": None if inner_s < 5 else GrantLost}
    story.passes(60)
    assert story.read("value") == 2
    story.call("a", "release")
    assert is_clean(story)


@pytest.mark.parametrize(("n", "told", "free"), [(1, None, 2), (2, None, 3), (3, GrantLost, 3)])
def test_a_release_frees_the_newer_permits_before_it_is_late(n: int, told: Any, free: int) -> None:
    story = Story(Semaphore, 3)
    story.call("a", "acquire", ttl=1)
    story.call("a", "acquire", n=2)
    story.passes(1)
    assert story.does("a", "extend", 9) == {"a": RuntimeError}, "the newest grant decides, and it has no ttl"
    assert (story.does("a", "release", n), story.read("value")) == ({"a": told}, free)


def test_only_the_latest_expired_grants_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiries, "_MAX_EXPIRED", 2)
    story = Story(Lock)
    tokens = []
    for _ in range(3):
        tokens.append(story.call("a", "acquire_fenced", ttl=1))
        story.passes(1)
    assert [story.does("a", "lost", token)["a.lost"] for token in tokens] == [RuntimeError, True, True]


@settings(max_examples=40)
@given(st.lists(st.tuples(st.sampled_from(["a:1", "a:2", "b:1"]), st.integers(1, 2), st.integers(0, 3)), max_size=25))
def test_permits_agree_with_a_model_of_threads_that_acquire_and_release(steps: list[tuple[str, int, int]]) -> None:
    story = Story(Semaphore, 3)
    #: The permits that each thread believes to have, and the step at which they expire.
    believed: dict[str, tuple[int, int]] = {}
    for now, (who, n, ttl) in enumerate(steps):
        free = 3 - sum(permits for permits, until in believed.values() if until > now)
        assert story.read("value") == free
        if who in believed:
            permits, until = believed.pop(who)
            assert story.does(who, "release", permits) == {who: None if until > now else GrantLost}
        else:
            assert story.does(who, "acquire", False, n=n, ttl=ttl or None) == {who: n <= free}
            believed |= {who: (n, now + (ttl or len(steps)))} if n <= free else {}
        story.passes(1)
