"""A grant with a ``ttl`` ends after that time, its holder is told, and its late release frees nothing."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from concoord_ray.errors import GrantLost
from concoord_ray.objects import BoundedSemaphore, Condition, Lock, RLock, RWLock, Semaphore, expiries
from concoord_ray.protocol.callers import BlockId
from concoord_ray.protocol.commands import RULES_0_1, RULES_0_2, RULES_VERSION
from tests.machine.log import Handle, calling
from tests.objects.calls import RestoredStory, Story, outcome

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
def test_a_hung_holder_loses_its_grant_and_cannot_release_its_successors(
    cls: type, acquire: str, release: str, successor: str
) -> None:
    story = RestoredStory(cls)
    story.does("hung", acquire, ttl=5)
    assert story.does("hung", "lost") == story.does(successor, acquire, ttl=5) == story.waits_for(4.9) == {}
    assert len(story.read("inspect").awaiting_loss) == 1
    assert story.waits_for(0.1) == {"hung.lost": True, successor: True}
    assert story.does("hung", "lost") == {"hung.lost": True}
    assert "too late" in str(story.fails("hung", release))
    story.waits_for(4.9)
    assert holders(story) == ["next"], "the time counts from the grant"
    story.does(successor, "lost")
    assert story.does(successor, release) == {successor: None, f"{successor}.lost": False}
    assert story.does("hung", "lost") == {"hung.lost": RuntimeError}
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


@pytest.mark.parametrize(
    ("caller", "block", "name", "extended"),
    [
        ("a:1", None, None, ["outer", "inner"]),
        ("a:2", None, None, ["other"]),
        ("a:3", None, None, RuntimeError),
        ("a:1", BlockId("1", 1), None, ["outer"]),
        ("a:3", BlockId("1", 1), None, ["outer"]),
        ("a:3", BlockId("1", 3), None, ["inner"]),
        ("a:2", BlockId("1", 2, is_open=False), None, ["other"]),
        ("a:3", BlockId("1", 2, is_open=False), None, GrantLost),
        ("b:1", None, "inner", ["inner"]),
        ("b:1", None, "expired", GrantLost),
        ("a:1", None, "unknown", GrantLost),
    ],
)
def test_an_extension_renews_only_the_grants_that_it_means(caller: str, block: Any, name: Any, extended: Any) -> None:
    def call(who: str, block: BlockId | None, method: str, *args: Any, **kwargs: Any) -> Any:
        command = calling(story.object_id, method, *args, owner=who[2:], **kwargs)
        return outcome(story.session(who[0]).ask(replace(command, block=block)))

    story = RestoredStory(Semaphore, 4)
    grants = {"outer": ("a:1", BlockId("1", 1)), "inner": ("a:1", BlockId("1", 2)), "other": ("a:2", None)}
    for label, grant in {**grants, "expired": ("c:1", None)}.items():
        call(*grant, "acquire", ttl=5 if label in grants else 1, name=label)
    story.passes(1)
    answer = call(caller, block, "extend", 60, name=name)
    assert call("b:1", None, "release", name="expired") is GrantLost
    story.passes(5)
    assert ([each.name for each in story.read("inspect").holders] if answer is True else answer) == extended


@pytest.mark.parametrize(("other", "name"), [("a:2", None), ("a:1", "watched")])
def test_lost_waits_for_its_own_permit_alone(other: str, name: str | None) -> None:
    story = Story(Semaphore, 2)
    story.does("a:1", "acquire", name="watched")
    story.does(other, "acquire", name="other")
    assert story.does("a:1", "lost", name=name) == {}
    assert story.does("b", "release", name="other") == {"b": None}
    assert story.does("b", "release", name="watched") == {"b": None, "a:1.lost": False}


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


@EXCLUSIVE
def test_a_late_extension_does_not_reach_another_thread_of_the_process(cls: type, acquire: str, release: str) -> None:
    story = Story(cls)
    story.does("a:1", acquire, ttl=1)
    story.does("a:2", acquire, ttl=1)
    story.waits_for(1)
    assert story.does("a:1", "extend", 60) == {"a:1": GrantLost}


@pytest.mark.parametrize(("cls", "args", "acquire"), [(Semaphore, (2,), "acquire"), (RWLock, (), "acquire_read")])
@pytest.mark.parametrize(
    ("rules_version", "renewer", "told", "left"),
    [
        (RULES_VERSION, "a:1", True, ["1"]),
        (RULES_VERSION, "a:3", RuntimeError, []),
        (RULES_0_2, "a:1", True, ["1"]),
        (RULES_0_2, "a:3", True, ["1", "2"]),
    ],
)
def test_an_extension_renews_no_grant_of_another_thread_except_in_an_older_log(
    monkeypatch: pytest.MonkeyPatch,
    cls: type,
    args: Any,
    acquire: str,
    rules_version: int,
    renewer: str,
    told: Any,
    left: Any,
) -> None:
    monkeypatch.setattr("tests.machine.log.RULES_VERSION", rules_version)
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


def test_a_lock_lingers_no_longer_than_its_ttl() -> None:
    story = RestoredStory(Lock)
    story.call("a", "acquire", ttl=1, linger=60)
    story.end("a")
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
    token = story.call("a", "acquire_fenced", ttl=2)
    story.does("a", "wait", 10, of=condition)
    assert story.waits_for(10) == {"a": False}
    story.does("a", "lost", token)
    assert [story.waits_for(1), story.waits_for(1)] == [{}, {"a.lost": True}]
    assert "too late" in str(story.fails("a", "release", token))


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


def test_a_release_that_is_partly_late_frees_the_other_permits() -> None:
    story = Story(Semaphore, 3)
    story.call("a", "acquire", ttl=1)
    story.call("a", "acquire", n=2)
    story.passes(1)
    assert (story.does("a", "release", 3), story.read("value")) == ({"a": GrantLost}, 3)


def test_only_the_latest_expired_grants_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiries, "_MOST_EXPIRED", 2)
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


def test_a_forced_release_in_a_log_of_the_first_rules_is_replayed_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.machine.log.RULES_VERSION", RULES_0_1)
    story = Story(Lock)
    story.call("a", "acquire")
    story.call("b", "force_release")
    story.call("b", "acquire")
    assert (story.call("a", "release"), holders(story)) == (None, [])
