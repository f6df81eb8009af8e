"""Locks: FIFO grants with fencing tokens, release when the holder ends, MultiLock, RWLock and Election."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.errors import GrantLost
from concoord_ray.objects import Condition, Election, Lock, RLock, RWLock, Semaphore
from concoord_ray.protocol.commands import Acknowledge, Cancel, Delete
from tests.executor.state_machine.log import Handle, calling
from tests.executor.state_machine.restored import RestoredLog
from tests.objects.calls import Story, outcome

# Lock and RLock.


LOCKS = pytest.mark.parametrize("cls", [Lock, RLock])


@LOCKS
def test_lost_is_answered_before_the_lock_is_granted_to_the_next_caller(cls: type) -> None:
    story = Story(cls)
    token = story.does("a", "acquire_fenced")["a"]
    story.does("a", "lost")
    story.does("c", "lost", token)
    story.does("b", "acquire")
    assert list(story.end("a").items()) == [("a.lost", True), ("c.lost", True), ("b", True)]


@LOCKS
def test_force_release_ends_the_grant_and_makes_its_token_stale(cls: type) -> None:
    story = Story(cls)
    token = story.does("a", "acquire_fenced")["a"]
    story.does("a", "lost")
    story.does("b", "acquire_fenced")
    answers = story.does("admin", "force_release")
    assert answers.pop("b") > token
    assert answers == {"a.lost": True, "admin": True}
    assert story.does("a", "release", token=token) == {"a": GrantLost}
    assert story.read("locked") is True


@LOCKS
def test_lost_raises_if_the_caller_has_no_such_grant(cls: type) -> None:
    story = Story(cls)
    assert story.does("a", "lost") == {"a.lost": GrantLost}
    token = story.does("a", "acquire_fenced")["a"]
    assert story.does("b", "lost") == {"b.lost": GrantLost}
    assert story.does("b", "lost", token - 1) == {"b.lost": RuntimeError}


@LOCKS
def test_the_end_of_a_ray_task_releases_its_lock_and_cancels_its_waiting_call(cls: type) -> None:
    story = Story(cls)
    story.does("worker:7@t1", "acquire")
    assert story.does("worker:7@t0", "acquire", blocking=False) == {"worker:7@t0": False}
    story.does("b", "acquire")
    assert story.end("worker", task="t0") == {}
    assert story.end("worker", task="t1") == {"b": True}
    story.does("worker:7@t2", "acquire")
    story.does("c", "acquire")
    assert story.end("worker", task="t2") == {"worker:7@t2": "CallCancelled"}
    assert story.does("b", "release") == {"b": None, "c": True}


@LOCKS
def test_inspect_shows_the_lock_holder_and_the_waiting_callers(cls: type) -> None:
    story = Story(cls)
    token = story.does("a", "acquire_fenced")["a"]
    story.waits_for(1.0)
    story.does("b:x", "acquire", timeout=60)
    story.does("c", "acquire")
    story.waits_for(2.0)
    seen = story.read("inspect")
    assert [(h.token, h.for_s, h.process) for h in seen.holders] == [(token, 3.0, "a test")]
    assert [(w.owner, w.for_s) for w in seen.waiting] == [("x", 2.0), ("main", 2.0)]


@LOCKS
def test_inspect_shows_callers_by_the_names_that_they_give(cls: type) -> None:
    story = Story(cls)
    story.does("a", "acquire", name="nightly build")
    story.does("b", "acquire_fenced", name="cleaner")
    story.does("c", "acquire")
    seen = story.read("inspect")
    assert [holder.name for holder in seen.holders] == ["nightly build"]
    assert [waiter.name for waiter in seen.waiting] == ["cleaner", None]
    story.does("a", "release")
    assert story.read("inspect").holders[0].name == "cleaner"
    assert story.does("d", "acquire", name=5) == {"d": TypeError}


def test_the_owner_of_an_rlock_is_not_identified_by_its_name() -> None:
    story = Story(RLock)
    story.does("a", "acquire", name="one")
    assert story.does("a", "acquire", name="another", blocking=False) == {"a": True}
    assert story.does("b", "acquire", name="one", blocking=False) == {"b": False}
    story.does("a", "release")
    assert story.does("a", "release") == {"a": None}


# Lingering.


@LOCKS
@pytest.mark.parametrize("how", ["session", "task"])
def test_a_lock_lingers_after_the_end_of_its_holder(cls: type, how: str) -> None:
    story = Story(cls)
    story.does("a:7@t1", "acquire", linger=30)
    assert story.does("b", "acquire") == {}
    assert story.end("a", task="t1" if how == "task" else None) == {}
    assert story.waits_for(29.9) == {}
    assert story.call("without a name", "acquire", blocking=False) is False
    assert story.read("locked") is True
    assert story.waits_for(0.1) == {"b": True}


@LOCKS
def test_a_released_or_force_released_lock_does_not_linger(cls: type) -> None:
    story = Story(cls)
    story.does("a", "acquire", linger=30)
    assert story.does("a", "release") == {"a": None}
    assert story.read("locked") is False
    story.does("a", "acquire", linger=30)
    story.end("a")
    assert story.does("admin", "force_release") == {"admin": True}
    assert story.does("b", "acquire") == {"b": True}
    assert story.waits_for(60) == {}
    assert story.read("locked") is True


@LOCKS
def test_a_lingering_lock_is_granted_at_once_to_a_caller_with_the_dead_holders_name(cls: type) -> None:
    story = Story(cls)
    token = story.does("a", "acquire_fenced", name="job", linger=30)["a"]
    story.does("b", "acquire", name="another")
    story.end("a")
    successor = story.does("a2", "acquire_fenced", name="job", linger=30)["a2"]
    assert successor > token
    assert story.waits_for(60) == {}
    assert story.does("a2", "release", token=successor) == {"a2": None, "b": True}


@LOCKS
def test_a_waiting_caller_with_the_dead_holders_name_overtakes_the_queue(cls: type) -> None:
    story = Story(cls)
    story.does("a", "acquire", name="job", linger=30)
    story.does("b", "acquire")
    story.does("a2", "acquire", name="job")
    assert story.end("a") == {"a2": True}
    assert story.end("a2") == {"b": True}


# Lock.


def test_a_lock_is_granted_first_come_first_served() -> None:
    story = Story(Lock)
    assert story.call("a", "acquire") is True
    for name in "bcd":
        story.waits(name, "acquire")
    assert story.wakes("a", "release") == {"b": True}
    assert story.call("new", "acquire", blocking=False) is False
    assert story.wakes("any process", "release") == {"c": True}
    assert story.wakes("c", "release") == {"d": True}
    assert story.read("inspect").primitive == "<DLock locked>"
    assert story.call("d", "release") is None
    assert (story.read("locked"), story.read("inspect").primitive) == (False, "<DLock unlocked>")
    assert repr(story.fails("d", "release")) == "RuntimeError('release unlocked lock')"
    assert story.call("admin", "force_release") is False


def test_the_holder_of_a_lock_waits_if_it_acquires_it_again() -> None:
    story = Story(Lock)
    story.call("a", "acquire")
    story.waits("a", "acquire")
    assert story.wakes("b", "release") == {"a": True}


def test_each_grant_of_a_lock_has_a_token_above_all_earlier_ones() -> None:
    story = Story(Lock)
    tokens = []
    for name in "abc":
        tokens.append(story.session(name).call(story.session(name).create(Lock), "acquire_fenced"))  # Of another lock.
        tokens.append(story.call(name, "acquire_fenced"))
        story.call(name, "release")
    tokens.append(story.call("a", "acquire_fenced"))
    story.waits("b", "acquire_fenced")
    tokens.append(story.wakes("a", "release", token=tokens[-1])["b"])
    assert tokens == sorted(set(tokens))
    assert all(type(token) is int and token > 0 for token in tokens)


def test_releasing_a_lock_with_a_stale_token_raises_and_changes_nothing() -> None:
    story = Story(Lock)
    old = story.call("a", "acquire_fenced")
    story.waits("b", "acquire_fenced")
    (new,) = story.wakes("a", "release", token=old).values()
    story.waits("c", "acquire")
    failure = story.fails("a", "release", token=old)
    assert type(failure) is GrantLost
    assert str(old) in str(failure)
    assert story.read("locked") is True
    assert story.wakes("b", "release", token=new) == {"c": True}


def test_acquire_returns_false_or_token_zero_after_a_timeout() -> None:
    story = Story(Lock)
    story.call("a", "acquire")
    story.waits("b", "acquire", timeout=1.0)
    story.waits("c", "acquire_fenced", timeout=1.0)
    assert story.passes(1.0) == {"b": False, "c": 0}
    assert story.call("b", "acquire", blocking=False) is False
    assert story.call("c", "acquire_fenced", blocking=False) == 0
    assert story.call("c", "acquire_fenced", timeout=0) == 0
    assert story.call("a", "release") is None


@pytest.mark.parametrize("method", ["acquire", "acquire_fenced"])
def test_the_end_of_the_holders_session_grants_the_lock_to_the_next_caller(method: str) -> None:
    story = Story(Lock)
    story.call("a", method)
    for name in ("gone", "b", "c"):
        story.waits(name, "acquire")
    assert story.ends("gone") == {}
    assert story.ends("a") == {"b": True}
    assert story.ends("b") == {"c": True}
    assert story.ends("c") == {}
    assert story.read("locked") is False


def test_a_lock_whose_acquire_is_cancelled_goes_to_the_next_caller() -> None:
    story = Story(Lock)
    story.call("a", "acquire")
    story.waits("b", "acquire")
    assert story.cancels("a") == {"b": True}
    assert story.cancels("b") == {}
    assert story.read("locked") is False


def test_cancelling_an_acquire_after_the_release_leaves_the_next_holder_alone() -> None:
    story = Story(Lock)
    story.call("a", "acquire")
    story.waits("b", "acquire")
    assert story.wakes("c", "release") == {"b": True}
    assert story.cancels("a") == {}
    assert story.read("locked") is True


@pytest.mark.parametrize(
    ("arguments", "kind"),
    [
        ({"blocking": False, "timeout": 1}, ValueError),
        ({"timeout": -2}, ValueError),
        ({"timeout": 1e100}, OverflowError),
        ({"timeout": "soon"}, TypeError),
        ({"nonsense": 1}, TypeError),
    ],
)
def test_bad_arguments_of_a_locks_acquire_raise_and_change_nothing(
    arguments: dict[str, object], kind: type[Exception]
) -> None:
    story = Story(Lock)
    assert type(story.fails("a", "acquire", **arguments)) is kind
    assert story.read("locked") is False
    story.call("a", "acquire")
    assert type(story.fails("a", "acquire", **arguments)) is kind
    assert story.call("a", "release") is None


# RLock.


def test_only_the_owner_of_an_rlock_acquires_it_again_and_releases_it_as_often_or_by_its_end() -> None:
    story = Story(RLock)
    assert story.fails("a", "release").args == ("cannot release un-acquired lock",)
    assert story.does("a", "acquire") == story.does("a", "acquire") == {"a": True}
    assert [(each.depth, each.owner, each.process) for each in story.read("inspect").holders] == [(2, "main", "a test")]
    assert story.fails("b", "release").args == ("cannot release un-acquired lock",)
    assert story.does("b", "acquire") == story.does("c", "acquire") == {}
    assert story.does("a", "release") == {"a": None}
    assert story.does("a", "release") == {"a": None, "b": True}
    assert (story.does("b", "acquire"), story.end("b")) == ({"b": True}, {"c": True})


def test_another_thread_of_the_same_process_is_another_owner_of_an_rlock() -> None:
    story = Story(RLock)
    story.does("a:1", "acquire")
    assert story.does("a:2", "acquire", blocking=False) == {"a:2": False}
    assert story.does("a:2", "release") == {"a:2": RuntimeError}
    assert story.does("a:1", "acquire") == {"a:1": True}


def test_all_levels_of_an_rlock_have_one_token_and_the_next_owner_a_higher_one() -> None:
    story = Story(RLock)
    first = story.does("a", "acquire_fenced")["a"]
    assert story.does("a", "acquire_fenced") == {"a": first}
    story.does("a", "release", token=first)
    story.does("a", "release", token=first)
    assert story.does("b", "acquire_fenced")["b"] > first
    assert story.does("b", "release", token=first) == {"b": GrantLost}
    assert story.read("locked") is True


def test_cancelling_a_repeated_acquire_releases_one_level_of_an_rlock() -> None:
    story = Story(RLock)
    story.does("a", "acquire")
    story.does("a", "acquire")
    assert story.cancel("a") == {}
    assert story.read("locked") is True
    assert story.does("a", "release") == {"a": None}
    assert story.read("locked") is False


class RestoredStory(Story):
    make_log = RestoredLog


def asked_twice(story: Story, timeout: float = -1) -> tuple[int, int]:
    """``a`` holds the lock; ``b`` has two calls that wait for it, one before and one behind that of ``c``."""
    story.does("a", "acquire")
    story.does("b", "acquire", timeout=timeout)
    story.does("c", "acquire")
    story.does("b", "acquire_fenced")
    return story.session("b").seq - 1, story.session("b").seq


def test_waiting_calls_of_one_owner_are_granted_an_rlock_together() -> None:
    """With a free lock both are granted; here the second would otherwise wait for its own caller."""
    story = RestoredStory(RLock)
    first, second = asked_twice(story)
    assert isinstance(story.log, RestoredLog)
    story.log.restore()
    b = story.session("b")
    replies = story.session("a").send(calling(story.object_id, "release"))
    assert [(r.session, r.seq) for r in replies[:2]] == [(b.session, first), (b.session, second)]
    (holder,) = story.read("inspect").holders
    assert (holder.depth, outcome(replies[1])) == (2, holder.token)
    assert len(story.read("inspect").waiting) == 1
    assert b.call(story.object_id, "release") is None
    assert story.does("b", "release") == {"b": None, "c": True}


@pytest.mark.parametrize("how", ["cancel", "acknowledgement", "timeout"])
def test_a_call_that_gave_up_is_not_granted_an_rlock_with_its_owners_other_calls(how: str) -> None:
    story = Story(RLock)
    first, _ = asked_twice(story, timeout=1)
    b = story.session("b")
    if how == "cancel":
        b.send(Cancel(first))
    elif how == "acknowledgement":
        b.send(Acknowledge(), (first, first))
    else:
        story.log.pass_time(2)
    assert story.does("a", "release") == {"a": None, "c": True}
    assert story.does("c", "release")["c"] is None
    assert [holder.depth for holder in story.read("inspect").holders] == [1]
    assert story.does("b", "release") == {"b": None}
    assert story.read("locked") is False


def test_regaining_an_rlock_after_a_condition_wait_grants_the_owners_other_calls() -> None:
    story = Story(Condition)
    story.does("b", "acquire")
    b = story.session("b")
    b.park(story.object_id, "wait", 1)
    story.does("a", "acquire")
    story.log.pass_time(2)
    b.park(story.object_id, "acquire")
    replies = story.session("a").send(calling(story.object_id, "release"))
    assert [outcome(r) for r in replies if r.session == b.session] == [False, True]
    assert b.call(story.object_id, "release") is None
    assert b.call(story.object_id, "release") is None
    assert story.does("c", "acquire") == {"c": True}


# MultiLock.


class Locks(Story):
    """Three locks: ``a``, ``b`` and ``c``."""

    def __init__(self, cls: type = Lock) -> None:
        super().__init__(cls)
        creator = self.session("creator")
        self.ids = {"a": self.object_id, "b": creator.create(cls), "c": creator.create(cls)}

    def takes(self, who: str, locks: str, **kwargs: Any) -> dict[str, Any]:
        first, *others = [self.ids[lock] for lock in locks]
        return self.does(who, "acquire_all", list(map(Handle, others)), of=first, **kwargs)

    def frees(self, who: str, locks: str, token: int | None = None) -> dict[str, Any]:
        first, *others = [self.ids[lock] for lock in locks]
        return self.does(who, "release_all", list(map(Handle, others)), token, of=first)

    def free(self) -> str:
        return "".join(name for name, lock in self.ids.items() if not self.read("locked", of=lock))


@LOCKS
def test_a_multilock_takes_all_locks_with_one_token(cls: type) -> None:
    locks = Locks(cls)
    token = locks.takes("x", "ab")["x"]
    assert locks.free() == "c"
    assert [locks.read("inspect", of=locks.ids[name]).holders[0].token for name in "ab"] == [token, token]
    assert locks.frees("x", "ab", token) == {"x": None}
    assert locks.free() == "abc"


@LOCKS
def test_a_multilock_takes_no_lock_while_one_is_held(cls: type) -> None:
    locks = Locks(cls)
    locks.does("p", "acquire", of=locks.ids["b"])
    assert locks.takes("x", "abc", blocking=False) == {"x": 0}
    assert locks.takes("x", "abc") == {}
    assert locks.free() == "ac"
    answers = locks.does("p", "release", of=locks.ids["b"])
    assert answers.pop("p") is None
    assert answers["x"] > 0
    assert locks.free() == ""


def test_the_order_of_a_multilocks_locks_does_not_matter() -> None:
    locks = Locks()
    token = locks.takes("x", "ab")["x"]
    assert locks.takes("y", "ba") == {}
    assert locks.takes("z", "bca") == {}
    answers = locks.frees("x", "ab", token)
    assert answers.keys() == {"x", "y"}
    assert locks.frees("y", "ab", answers["y"]).keys() == {"y", "z"}


def test_a_multilock_and_the_holders_of_its_single_locks_exclude_each_other() -> None:
    locks = Locks()
    token = locks.takes("x", "ab")["x"]
    assert locks.does("p", "acquire", of=locks.ids["b"]) == {}
    assert locks.takes("y", "ab") == {}
    assert locks.frees("x", "ab", token) == {"x": None, "p": True}
    assert locks.does("p", "release", of=locks.ids["b"]).keys() == {"p", "y"}


def test_a_waiting_multilock_blocks_nobody() -> None:
    """``p`` holds a and takes b, as threads nest locks: a place for ``x`` in the queue of b would end in a deadlock."""
    locks = Locks()
    locks.does("p", "acquire", of=locks.ids["a"])
    assert locks.takes("x", "ba") == {}
    assert locks.does("p", "acquire", of=locks.ids["b"]) == {"p": True}
    assert locks.does("q", "acquire", of=locks.ids["b"]) == {}
    assert locks.does("p", "release", of=locks.ids["b"]) == {"p": None, "q": True}
    assert locks.does("p", "release", of=locks.ids["a"]) == {"p": None}
    assert locks.does("q", "release", of=locks.ids["b"]).keys() == {"q", "x"}


@pytest.mark.parametrize("how", ["cancel", "end", "timeout"])
def test_a_multilock_call_that_gives_up_leaves_the_queues_of_all_locks(how: str) -> None:
    locks = Locks()
    locks.does("p", "acquire", of=locks.ids["b"])
    locks.takes("x", "abc", timeout=1)
    if how == "timeout":
        assert locks.waits_for(2) == {"x": 0}
    else:
        assert getattr(locks, how)("x") == {}
    assert [locks.read("inspect", of=lock).waiting for lock in locks.ids.values()] == [(), (), ()]
    assert locks.does("p", "release", of=locks.ids["b"]) == {"p": None}
    assert locks.free() == "abc"


@pytest.mark.parametrize("how", ["cancel", "end"])
def test_all_locks_of_a_multilock_are_released_when_its_holder_is_gone(how: str) -> None:
    locks = Locks()
    locks.takes("x", "ab")
    assert locks.takes("y", "ba") == {}
    assert locks.does("p", "acquire", of=locks.ids["a"]) == {}
    answers = getattr(locks, how)("x")
    assert len(answers) == 1, "a lock is granted twice, or nobody has it"
    assert answers.keys() == ({"y"} if how == "cancel" else {"p"})


def test_releasing_a_multilock_after_a_force_release_raises_and_releases_the_others() -> None:
    locks = Locks()
    token = locks.takes("x", "abc")["x"]
    locks.does("admin", "force_release", of=locks.ids["b"])
    locks.does("p", "acquire", of=locks.ids["b"])
    assert locks.frees("x", "abc", token) == {"x": GrantLost}
    assert locks.free() == "ac"


def test_a_multilock_takes_a_lock_that_is_named_twice_once() -> None:
    locks = Locks()
    token = locks.takes("x", "aba")["x"]
    assert locks.frees("x", "baa", token) == {"x": None}


def test_a_multilock_refuses_an_rlock_that_the_caller_holds() -> None:
    locks = Locks(RLock)
    locks.does("x", "acquire", of=locks.ids["b"])
    assert locks.takes("x", "ab") == {"x": RuntimeError}
    assert locks.free() == "ac"


def test_a_multilock_refuses_an_object_that_is_no_lock() -> None:
    locks = Locks()
    locks.ids["s"] = locks.session("creator").create(Semaphore)
    assert locks.takes("x", "as") == {"x": TypeError}


def test_deleting_one_lock_ends_the_waiting_calls_of_its_multilocks() -> None:
    locks = Locks()
    locks.does("p", "acquire", of=locks.ids["b"])
    locks.takes("x", "ab")
    locks.session("creator").send(Delete(locks.ids["a"]))
    assert locks.does("p", "release", of=locks.ids["b"]) == {"p": None}


def test_locks_that_are_released_together_go_to_the_earliest_calls() -> None:
    """``y`` is the first for a, and ``p`` for b: ``p`` came earlier, so that a is left for ``q``."""
    locks = Locks()
    token = locks.takes("x", "ab")["x"]
    locks.does("p", "acquire", of=locks.ids["b"])
    locks.takes("y", "ab")
    locks.does("q", "acquire", of=locks.ids["a"])
    assert locks.frees("x", "ab", token) == {"x": None, "p": True, "q": True}


# RWLock.


def test_readers_share_an_rwlock_and_a_writer_has_it_alone() -> None:
    story = Story(RWLock)
    assert story.does("a", "acquire_read") == {"a": True}
    assert story.does("b", "acquire_read") == {"b": True}
    assert story.does("w", "acquire_write", blocking=False) == {"w": False}
    assert story.does("w", "acquire_write") == {}
    assert story.does("a", "release_read") == {"a": None}
    assert story.does("b", "release_read") == {"b": None, "w": True}
    assert story.does("a", "acquire_read", blocking=False) == {"a": False}
    assert story.does("w", "release_write") == {"w": None}


def test_readers_and_writers_of_an_rwlock_do_not_overtake_each_other() -> None:
    story = Story(RWLock)
    story.does("a", "acquire_read")
    assert story.does("w", "acquire_write") == {}
    assert story.does("b", "acquire_read") == {}
    assert story.does("c", "acquire_read") == {}
    assert story.does("a", "release_read") == {"a": None, "w": True}
    assert story.does("w", "release_write") == {"w": None, "b": True, "c": True}


@pytest.mark.parametrize("how", ["cancel", "end", "timeout"])
def test_readers_behind_a_writer_that_gives_up_are_granted_the_rwlock(how: str) -> None:
    story = Story(RWLock)
    story.does("a", "acquire_read")
    story.does("w", "acquire_write", timeout=1)
    story.does("b", "acquire_read")
    if how == "timeout":
        assert story.waits_for(2) == {"w": False, "b": True}
    else:
        assert getattr(story, how)("w") == {"b": True}


@pytest.mark.parametrize(("take", "give"), [("acquire_read", "release_write"), ("acquire_write", "release_read")])
def test_an_rwlock_can_only_be_released_in_the_mode_that_the_caller_holds(take: str, give: str) -> None:
    story = Story(RWLock)
    assert story.does("a", give) == {"a": RuntimeError}
    story.does("a", take)
    assert story.does("a", give) == {"a": RuntimeError}
    assert story.does("b", give) == {"b": RuntimeError}


@pytest.mark.parametrize("held", ["read", "write"])
@pytest.mark.parametrize("asked", ["read", "write"])
def test_acquiring_an_rwlock_again_raises_and_blocks_nobody(held: str, asked: str) -> None:
    story = Story(RWLock)
    story.does("a", f"acquire_{held}")
    failure = story.fails("a", f"acquire_{asked}")
    assert type(failure) is RuntimeError
    assert ("not re-entrant" if held == asked else f"release_{held} comes before acquire_{asked}") in str(failure)
    assert story.does("b", f"acquire_{held}") == ({"b": True} if held == "read" else {})
    assert "a" in story.does("a", f"release_{held}")
    assert story.read("inspect").waiting == ()


@pytest.mark.parametrize("first", ["read", "write"])
@pytest.mark.parametrize("second", ["read", "write"])
def test_a_second_waiting_call_of_one_owner_for_an_rwlock_raises(first: str, second: str) -> None:
    """Two reads of one caller would be one hold, and one release would let a writer in beside the other."""
    story = Story(RWLock)
    story.does("w", "acquire_write")
    assert story.does("a", f"acquire_{first}") == {}
    assert story.does("a", f"acquire_{second}") == {"a": RuntimeError}
    assert story.does("a:another thread", f"acquire_{second}", blocking=False) == {"a:another thread": False}
    (reply,) = [r for r in story.session("w").send(calling(story.object_id, "release_write")) if r.seq == 1]
    assert outcome(reply) is True
    assert story.does("w", "acquire_write") == {}
    assert story.does("a", f"release_{first}") == {"a": None, "w": True}


@pytest.mark.parametrize("how", ["grant", "cancel", "timeout"])
def test_an_owner_can_acquire_an_rwlock_again_after_its_wait_has_ended(how: str) -> None:
    story = Story(RWLock)
    story.does("w", "acquire_write")
    story.does("a", "acquire_read", timeout=1)
    if how == "cancel":
        assert story.cancel("a") == {}
    elif how == "timeout":
        assert story.waits_for(2) == {"a": False}
    else:
        assert story.does("w", "release_write") == {"w": None, "a": True}
        assert story.does("a", "release_read") == {"a": None}
        assert story.does("w", "acquire_write") == {"w": True}
    assert story.does("a", "acquire_write") == {}
    assert story.does("w", "release_write") == {"w": None, "a": True}


def test_cancelling_an_acquire_after_the_release_leaves_the_owners_next_rwlock_grant() -> None:
    story = Story(RWLock)
    story.does("a", "acquire_write")
    first = story.session("a").seq
    story.does("a", "release_write")
    story.does("a", "acquire_write")
    story.session("a").send(Cancel(first))
    assert len(story.read("inspect").holders) == 1
    assert story.does("b", "acquire_read", blocking=False) == {"b": False}


@pytest.mark.parametrize("how", ["cancel", "end"])
def test_an_rwlock_is_released_when_its_acquire_is_cancelled_or_its_holder_ends(how: str) -> None:
    story = Story(RWLock)
    story.does("a", "acquire_write")
    story.does("b", "acquire_read")
    assert getattr(story, how)("a") == {"b": True}
    assert [holder.process for holder in story.read("inspect").holders] == ["a test"]


@pytest.mark.parametrize("how", ["end of the session", "end of the task", "deletion", "acknowledgement"])
def test_rwlock_calls_that_end_together_are_not_granted_each_others_turn(how: str) -> None:
    """A reader behind its own process's writer: when both go, the writer's place is not the reader's turn."""
    story = Story(RWLock)
    story.does("a", "acquire_read")
    story.does("w:writer@task", "acquire_write")
    story.does("w:reader@task", "acquire_read")
    client = story.session("w")
    if how == "end of the session":
        story.end("w")
    elif how == "end of the task":
        assert story.end("w", task="task") == {"w:writer@task": "CallCancelled", "w:reader@task": "CallCancelled"}
    elif how == "deletion":
        replies = story.session("a").send(Delete(story.object_id))
        assert [outcome(reply) for reply in replies if reply.session == client.session] == ["NoSuchObject"] * 2
        return
    else:
        client.send(Acknowledge(), (client.seq - 1, client.seq))
    assert story.does("a", "release_read") == {"a": None}
    assert story.does("b", "acquire_write") == {"b": True}


# Election.


def test_candidates_of_an_election_lead_in_order_with_growing_tokens() -> None:
    story = Story(Election)
    assert story.read("leader") is None
    first = story.does("a", "campaign")["a"]
    assert story.does("b", "campaign") == {}
    assert story.read("leader").token == first
    assert len(story.read("candidates")) == 1
    second = story.does("a", "resign", first)["b"]
    assert second > first
    assert story.does("a", "resign", first) == {"a": GrantLost}
    story.does("b", "lost", second)
    story.does("c", "campaign", timeout=100)
    answers = story.end("b")
    assert answers["b.lost"] is True
    assert answers["c"] > second
    assert story.does("d", "campaign", timeout=0.5) == {}
    assert story.waits_for(1) == {"d": 0}
