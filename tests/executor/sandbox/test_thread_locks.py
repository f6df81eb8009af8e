"""A class may guard its attributes by the locks of ``threading``. Only an acquire that would block is an error."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from threading import RLock
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from tests.executor.sandbox.test_sandbox import SandboxedLog
from tests.executor.state_machine.log import calling, creation, describe, error
from tests.runtime.coroutines.restored import RebornLog


@dataclass
class Tally:
    total: int = 0
    lock: Any = field(default_factory=threading.Lock)


class Guarded:
    of_the_class = threading.Lock()

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.reentrant = RLock()
        self.tally = Tally()

    def add(self) -> int:
        with self.of_the_class, self.lock, self.reentrant, self.reentrant, self.tally.lock:
            self.tally.total += 1
        return self.tally.total

    @concoord.readonly
    def get(self) -> int:
        with self.lock:
            return self.tally.total

    def use(self, lock: str, method: str, *args: Any) -> Any:
        return getattr(getattr(self, lock), method)(*args)


def test_the_decorator_accepts_locks_and_they_survive_a_restart() -> None:
    with concoord.testing.local() as here:
        decorated: Any = concoord.replicated(type("Decorated", (Guarded,), {}))
        with Guarded.of_the_class:  # The replicas get the class without this holder.
            guarded = decorated.remote()
        assert guarded.add() == 1
        here.restart()
        assert (guarded.add(), guarded.get()) == (2, 2)


def test_a_lock_stays_held_between_calls_and_waiting_for_it_is_an_error() -> None:
    client = SandboxedLog().open()  # It restores a second replica before each call, and compares the replies.
    guarded = client.create(Guarded)
    assert client.call(guarded, "use", "lock", "acquire") is True
    assert client.call(guarded, "use", "lock", "acquire", False) is False
    assert client.call(guarded, "use", "lock", "acquire", True, 3600) is False
    for waiting in (calling(guarded, "add"), calling(guarded, "use", "lock", "acquire")):
        assert "RuntimeError('This threading.Lock is held already" in describe(client.ask(waiting))
    client.call(guarded, "use", "lock", "release")
    assert client.call(guarded, "add") == 1


def test_a_snapshot_keeps_how_often_an_rlock_is_held() -> None:
    client = SandboxedLog().open()
    guarded = client.create(Guarded)
    for method in ("acquire", "acquire", "acquire", "release", "release", "release"):
        client.call(guarded, "use", "reentrant", method)
    assert "un-acquired" in describe(client.ask(calling(guarded, "use", "reentrant", "release")))


def test_other_threads_still_wait_for_their_locks() -> None:
    lock = threading.Lock()
    outcomes = []
    waiter = threading.Thread(target=lambda: outcomes.append(lock.acquire(timeout=60)))
    with SANDBOX:
        with lock:
            waiter.start()
            waiter.join(0.05)
        waiter.join(60)
    assert outcomes == [True]


def test_a_condition_is_state_and_keeps_its_lock() -> None:
    class Conditional:
        def __init__(self) -> None:
            self.lock = threading.Lock()
            self.changed = threading.Condition(self.lock)

        def notify(self) -> bool:
            with self.changed:
                self.changed.notify()
                return self.lock.locked()

    client = RebornLog().open()
    assert client.call(client.create(Conditional), "notify")


def test_a_thread_is_no_state() -> None:
    class Working:
        def __init__(self) -> None:
            self.it = threading.Thread()

    assert "(threading.Thread) cannot be pickled" in str(error(SandboxedLog().open().ask(creation(Working))))


def test_a_lock_is_no_argument() -> None:
    with pytest.raises(TypeError, match="cannot pickle"):
        calling(1, "use", threading.Lock())
