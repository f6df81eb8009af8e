"""A workload of several locks at once, read-write locks, latches and the like."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import CountDownLatch, Lock, RWLock
from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.family_keys import split_name
from concoord_ray.runtime.methods import acquires
from tests.executor.state_machine.log import Handle
from tests.sim.threading_workload import CAPACITY, Buffer
from tests.sim.workload import Ask, EndSession, Lost, Script, Scripts, Sleep

LATCH = 2
LINGER_S = 0.1
#: The locks for three keys of the family "users".
KEYED = ("users[0]", "users[1]", "users[2]")


class Store(Buffer):
    """A buffer of which several items can be taken at once."""

    @acquires
    async def take_many(self, n: int) -> tuple[Any, ...]:
        async with self._changed:
            await self._changed.wait_for(lambda: len(self._items) >= n)
            taken = tuple(self._items[:n])
            del self._items[:n]
            self._changed.notify_all()
            return taken


class LockScripts(Scripts):
    """Threads that compete for locks, and that sometimes end without releasing them."""

    objects = (
        ("left", Lock, ()),
        ("right", Lock, ()),
        ("lingering", Lock, ()),
        ("rwlock", RWLock, ()),
        ("latch", CountDownLatch, (LATCH,)),
        ("store", Store, (CAPACITY,)),
        ("users", Lock, ()),
    )
    families = ("users",)
    readers = 0.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._several, 5), (self._nested, 3), (self._linger, 2), (self._share, 4), (self._latch, 2),
                (self._store, 4), (self._keyed, 5)]  # fmt: skip

    def _final_state(self, name: str) -> Script:
        yield Sleep(10 * LINGER_S)
        for what in ("left", "right", "lingering", "rwlock", "latch"):
            yield self._call(name, f"{what} state", "inspect", of=what, readonly=True)
        for what in KEYED:
            yield Ask(name, f"{what} state", "inspect", (), self._of_locks(name, "inspect", (what,)), readonly=True)

    def _keyed(self, name: str) -> Script:
        """Take the lock of a key, which comes and goes. Sometimes take it with another, or with a lock that stays."""
        yield from self._hold(name, *self._rng.sample((*KEYED, "left"), self._rng.choice((1, 1, 2))))

    def _of_locks(self, name: str, method: str, locks: tuple[str, ...], *args: Any, **kwargs: Any) -> Call:
        """Return a call of the first of ``locks``. A method for several locks gets the handles of the others."""
        keys = {each: (self._ids["users"], split_name(each)[1]) for each in locks if each in KEYED}
        if method.endswith("_all"):
            args = ([Handle(keys.get(other) or self._ids[other], "sim") for other in locks[1:]], *args)
        called = self._ids["users" if locks[0] in keys else locks[0]]
        return Call(called, method, name, encode_arguments(args, kwargs), family_keys=tuple(keys.values()))

    def _several(self, name: str) -> Script:
        """Take both locks, named in either order, or one of them."""
        yield from self._hold(name, *self._rng.choice((("left", "right"), ("right", "left"), ("left",), ("right",))))

    def _nested(self, name: str) -> Script:
        """Acquire one lock while holding the other, always in the same order. Other threads take both at once."""
        yield from self._hold(name, "left", inside=lambda: self._hold(name, "right"))

    def _hold(self, name: str, first: str, *others: str, inside: Callable[[], Script] | None = None) -> Script:
        process = self._new_process(name)
        keywords = self._rng.choice(({}, {}, {}, {"timeout": 0.2}, {"blocking": False}))
        acquire = self._of_locks(name, "acquire_all", (first, *others), **keywords)
        wanted = tuple((lock, False) for lock in (first, *others))
        token = yield Ask(process, "locks", "acquire", wanted, acquire, **self._patience())
        if token is Lost.UNKNOWN:
            yield EndSession()
        if type(token) is not int or not token:
            return
        yield Sleep(self._rng.uniform(0, 0.1))
        if inside is not None:
            yield from inside()
        if self._rng.random() < 0.05:
            yield EndSession()
            return
        released: Any = Lost.UNKNOWN
        while released in (Lost.UNKNOWN, Lost.NEVER_RAN):
            release = self._of_locks(name, "release_all", (first, *others), token)
            released = yield Ask(process, "locks", "release", (), release)
            yield Sleep(0.05)

    def _linger(self, name: str) -> Script:
        """Acquire a lock with a linger time, and mostly end without releasing it. The next caller may succeed it."""
        process = self._new_process(name)
        who = {"name": self._rng.choice(("one", "another")), "linger": LINGER_S}
        acquire = Call(self._ids["lingering"], "acquire_fenced", name, encode_arguments((), who))
        token = yield Ask(process, "lingering", "acquire", (), acquire, **self._patience())
        if token is Lost.UNKNOWN:
            yield EndSession()
        elif type(token) is int and token:
            yield Sleep(self._rng.uniform(0, 0.05))
            if self._rng.random() < 0.6:
                yield EndSession()
            else:
                yield from self._release(name, process, "lingering", (token,))

    def _share(self, name: str) -> Script:
        process = self._new_process(name)
        mode = self._rng.choice(("read", "read", "write"))
        owner = process.replace(
            " ", "-"
        )  # An owner may ask only once, and one whose call was cancelled may wait still.
        acquire = Call(self._ids["rwlock"], f"acquire_{mode}", owner, encode_arguments((), {}))
        wanted = (("rwlock", mode == "read"),)
        held = yield Ask(process, "rwlock", "acquire", wanted, acquire, **self._patience())
        if held is Lost.UNKNOWN:
            yield EndSession()
        elif held is True:
            yield Sleep(self._rng.uniform(0, 0.1))
            release = Call(self._ids["rwlock"], f"release_{mode}", owner, b"")
            released = yield Ask(process, "rwlock", "release", (), release)
            if isinstance(released, Lost):
                yield EndSession()

    def _latch(self, name: str) -> Script:
        op = self._rng.choice(("count_down", "wait", "try_set_count"))
        if op == "wait":
            command = Call(self._ids["latch"], op, name, encode_arguments((0.2,), {}))
            yield Ask(name, "latch", op, (), command)
        elif op == "count_down":
            yield self._call(name, "latch", op)
        else:
            yield self._call(name, "latch", op, self._rng.randint(1, LATCH))

    def _store(self, name: str) -> Script:
        """Put one item or take some, with a timeout. A call that timed out has no effect."""
        if self._rng.random() < 0.6:
            self._writes += 1
            item = f"{self._run_id}-{self._writes}"
            put = Call(self._ids["store"], "put", name, encode_arguments((item,), {}))
            yield Ask(name, "store", "put", (item,), put, timeout_s=0.5)
        else:
            n = self._rng.randint(1, CAPACITY)
            take = Call(self._ids["store"], "take_many", name, encode_arguments((n,), {}))
            yield Ask(name, "store", "take", (n,), take, timeout_s=0.5)
