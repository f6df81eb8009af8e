"""Upgrades: new code, and the same state, holders and waiters. One executor is restored before every slot."""

from __future__ import annotations

import sys
import threading
from fractions import Fraction
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.objects import Map
from concoord_ray.protocol.commands import Cancel, CloseSession, Construct, Delete
from concoord_ray.runtime.pickling.values.opaque_values import make_opaque
from tests.executor.state_machine.log import Client, Handle, calling, error, refused, result, upgrading
from tests.executor.state_machine.restored import AlwaysRestoredLog
from tests.runtime.pickling.releases import Load

FIRST = """
import collections, enum
from dataclasses import dataclass
from concoord_ray.threadingobject import DLock

MISSING = object()
LIMITS = {"most": 5}
STEP = 1

@dataclass(frozen=True)
class Key:
    n: int
    def step(self): return STEP

class State(enum.Enum):
    RUN = 1
    def step(self): return STEP

def helper(): return STEP

class Account:
    shared = []
    def __init__(self):
        self.total, self.lock, self.note, self.limits = 0, DLock(), MISSING, LIMITS
        self.states = {Key(1): State.RUN}
        self.keys = collections.defaultdict(lambda: Key(0))
        self.bound, self.function = self.step, helper
    def add(self):
        self.total += STEP
        return self.total
    def step(self): return STEP
    def steps(self):
        key = next(iter(self.states))
        return key.step(), self.states[Key(1)].step(), self.keys[len(self.keys)].step(), self.bound(), self.function()
    def is_sound(self): return self.note is MISSING and self.states[Key(1)] is State.RUN
    def most(self): return self.limits["most"], LIMITS["most"]
    def share(self, item):
        self.shared.append(item)
        return self.shared
    def meet(self, other): self.other = other
    def acquire(self, timeout=-1): return self.lock.acquire(timeout=timeout)
    def release(self): self.lock.release()
"""
SECOND = FIRST.replace("STEP = 1", "STEP = 100").replace('"most": 5', '"most": 6')


@pytest.fixture
def client() -> Client:
    return AlwaysRestoredLog().open()


def double(account: Any) -> None:
    account.total *= 2


def test_the_object_and_all_in_it_get_the_new_code_and_keep_their_state(client: Client, load: Load) -> None:
    old = load(FIRST).Account
    account, other = client.create(old), client.create(old)
    client.call(account, "add")
    client.call(account, "share", "before")
    assert client.upgrade(account, load(SECOND).Account, double, check=False) == 2
    assert client.call(account, "add") == 102
    assert client.call(account, "steps") == (100,) * 5
    assert client.call(account, "is_sound") is True
    assert client.call(account, "most") == (5, 6)
    assert client.call(account, "share", "after") == ["after"]
    assert client.call(other, "steps") == (1,) * 5
    client.ask(Construct(account, "main", b""))
    assert client.call(account, "add") == 100
    for each in (account, other):
        client.ask(Delete(each))
    assert [executor.objects.library.by_id for executor in client.log.machines] == [{}, {}]


def test_holders_waiters_deadlines_and_grants_stay(client: Client, load: Load) -> None:
    account = client.create(load(FIRST).Account)
    holder, hasty, first, second = (client.log.open() for _ in range(4))
    holder.call(account, "acquire")
    hasty.park(account, "acquire", 2)
    first.park(account, "acquire")
    second.park(account, "acquire")
    client.upgrade(account, load(SECOND).Account)
    assert client.call(account, "most") == (5, 6), "it keeps its value of a global that the new code changes"
    assert result(hasty.only(client.log.pass_time(3))) is False
    assert result(first.only(holder.send(Cancel(holder.seq)))) is True
    client.upgrade(account, load(FIRST).Account, force=True)
    assert result(second.only(first.send(CloseSession()))) is True


@pytest.mark.parametrize(
    ("last_step", "text"),
    [
        (lambda account: 1 // 0, "by zero"),
        (lambda account: account.lock.release(), "migrate cannot"),
        (lambda account: account.other.clear.remote(), "migrate cannot"),
        (lambda account: setattr(account, "local", threading.local()), "self.local"),
    ],
)
def test_a_failed_migration_changes_nothing(client: Client, load: Load, last_step: Any, text: str) -> None:
    def migrate(account: Any) -> None:
        account.total = 7
        account.states.clear()
        account.limits.clear()
        last_step(account)

    old = load(FIRST).Account
    account, table = client.create(old), client.create(Map, {"a": 1})
    client.call(account, "meet", Handle(table))
    client.call(account, "acquire")
    client.park(account, "acquire")
    for command in (upgrading(account, old, migrate, force=True), upgrading(account, load(SECOND).Account, migrate)):
        assert text in str(error(client.ask(command)))
    assert [client.call(account, method) for method in ("add", "is_sound", "most")] == [1, True, (5, 5)]
    assert client.call(table, "size") == 1
    assert len(client.send(calling(account, "release"))) == 2
    assert len(client.log.machines[0].objects.library.codes) == 2


def test_repeated_and_outdated_upgrades_do_nothing_unless_they_are_forced(client: Client, load: Load) -> None:
    account = client.create(load(FIRST).Account)
    client.call(account, "add")
    third = FIRST.replace("STEP = 1", "STEP = 1000")
    sources = (FIRST, SECOND, SECOND, FIRST, third, SECOND, third)
    assert [client.upgrade(account, load(each).Account, double) for each in sources] == [1, 2, 2, 2, 3, 3, 3]
    assert client.call(account, "add") == 1004
    assert client.upgrade(account, load(FIRST).Account, force=True) == 4
    assert client.call(account, "add") == 1005
    forced = upgrading(account, load(FIRST).Account, double, force=True)
    assert [result(client.ask(replace(forced, upgrade_id=each)))[0].version for each in (b"a", b"a", b"b")] == [5, 5, 6]
    assert client.call(account, "add") == 4021


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(
            "ids = itertools.count(1)\ndef count(): return next(ids)",
            marks=[
                pytest.mark.skipif(sys.version_info >= (3, 14), reason="itertools cannot be pickled, and is refused"),
                # Python 3.12 and 3.13 announce that.
                pytest.mark.filterwarnings("ignore:Pickle, copy, and deepcopy support:DeprecationWarning"),
            ],
        ),
        "def make(n):\n def count():\n  nonlocal n; n += 1; return n\n return count\ncount = make(0)",
        "def count(one=1, seen=[], last=0): seen.append(one); return sum(seen) + last",
        "def count(*, seen=[]): seen.append(1); return len(seen)",
        "def count(): count.n += 1; return count.n\ncount.n = 0",
        "n = 0\ndef count():\n global n; n += 1; return n",
    ],
    ids=["iterator", "closure", "default", "keyword default", "attribute", "global"],
)
def test_what_functions_keep_outlasts_snapshots_and_starts_anew_in_an_unchecked_upgrade(
    client: Client, load: Load, source: str
) -> None:
    source = f"import itertools\n{source}\nclass Ids:\n def next(self): return count() * 1"
    ids = client.create(load(source).Ids)
    assert [client.call(ids, "next") for _ in range(3)] == [1, 2, 3]
    new = load(source.replace("count() * 1", "count() * 10")).Ids
    assert "would start anew" in str(error(client.ask(upgrading(ids, new))))
    assert client.call(ids, "next") == 4
    client.upgrade(ids, new, check=False)
    assert [client.call(ids, "next") for _ in range(2)] == [10, 20]


@pytest.mark.parametrize("argument", ["1", "len"], ids=["shared cache", "the object's cache"])
def test_the_results_in_a_cache_outlast_snapshots_and_upgrades(client: Client, load: Load, argument: str) -> None:
    source = f"""
        import functools
        seen = functools.cache(lambda _: [])
        class Ids:
            def next(self):
                seen({argument}).append(1)
                return len(seen({argument})) * 1
    """
    ids = client.create(load(source).Ids)
    assert [client.call(ids, "next") for _ in range(3)] == [1, 2, 3]
    client.upgrade(ids, load(source.replace("* 1", "* 10")).Ids)
    assert [client.call(ids, "next") for _ in range(2)] == [40, 50]


def test_an_object_goes_on_sharing_a_cached_result(client: Client, load: Load) -> None:
    source = """
        import functools
        @functools.cache
        def notes(): return []
        class Form:
            def __init__(self): self.notes = notes()
            def shares(self): return self.notes is notes(), 1
    """
    form = client.create(load(source).Form)
    client.upgrade(form, load(source.replace(", 1", ", 2")).Form)
    assert client.call(form, "shares") == (True, 2)


def test_other_objects_keep_their_class_until_their_own_upgrade(client: Client, load: Load) -> None:
    old = load(FIRST).Account
    one, other = client.create(old), client.create(old)
    client.call(one, "meet", Handle(other))
    new = load(SECOND).Account
    client.upgrade(one, new, double)
    assert [client.call(each, "add") for each in (one, other)] == [100, 1]
    assert [client.call(each, "is_sound") for each in (one, other)] == [True, True]
    client.upgrade(other, new, double)
    assert [client.call(each, "add") for each in (one, other)] == [200, 102]
    assert len(client.log.machines[0].objects.library.codes) == 1


def test_the_new_class_may_have_another_name_and_drop_classes_that_are_still_stored(client: Client, load: Load) -> None:
    account = client.create(load(FIRST).Account)
    new = load("class Ledger:\n def steps(self): return [key.step() for key in self.states], self.function()", "ledger")
    client.upgrade(account, new.Ledger, lambda ledger: delattr(ledger, "bound"))
    assert client.call(account, "steps") == ([1], 1)
    assert "no public method 'add' in version 2" in str(error(client.ask(calling(account, "add"))))


def test_migrate_uses_the_new_classes_and_sentinels(client: Client, load: Load) -> None:
    account = client.create(load(FIRST).Account)
    new = load(SECOND + "def migrate(it): it.note, it.states, it.lock = MISSING, {Key(1): State.RUN}, DLock()")
    client.upgrade(account, new.Account, new.migrate)
    assert client.call(account, "is_sound") is True
    holder = client.log.open()
    holder.call(account, "acquire")
    client.park(account, "acquire")
    assert result(client.only(holder.send(CloseSession()))) is True


def test_an_object_goes_on_sharing_a_global_whose_longer_name_is_gone(client: Client, load: Load) -> None:
    source = """
        NOTES = []
        DEFAULTS = {"notes": NOTES}
        class Form:
            def __init__(self): self.notes = DEFAULTS["notes"]
            def shares(self): return self.notes is NOTES
    """
    form = client.create(load(source).Form)
    assert client.call(form, "shares") is True
    client.upgrade(form, load(source.replace('DEFAULTS["notes"]', "NOTES")).Form)
    assert client.call(form, "shares") is True


def test_an_opaque_value_is_opened_only_for_its_upgraded_class_or_for_migrate(client: Client, load: Load) -> None:
    table = client.create(Map, {"key": make_opaque([load(FIRST).Key(1)]), "other": make_opaque([Fraction(1)])})
    client.upgrade(table, Map, None, load(SECOND).Key)
    client.upgrade(table, Map, lambda it: it["other"].append(2), force=True)
    assert client.call(table, "alter_and_get", "key", lambda keys: keys[0].step()) == 100
    assert client.call(table, "get", "other") == [1, 2]


@pytest.mark.parametrize("is_opaque", [False, True])
def test_keys_cannot_lose_fields(client: Client, load: Load, is_opaque: bool) -> None:
    key = load(FIRST.replace("n: int", "n: int\n    zone: int")).Key
    table = client.create(Map, {1: make_opaque({key(1, 1)}), 2: 2} if is_opaque else {key(1, 1): 1, key(1, 2): 2})
    assert "would be mixed up" in str(error(client.ask(upgrading(table, Map, None, load(FIRST).Key))))
    assert client.call(table, "size") == 2


@pytest.mark.parametrize(
    ("base", "body"),
    [
        ("dict", ""),
        ("set", ""),
        ("", "__slots__ = ('n',)"),
        ("", "def __reduce__(self): return make, (), {'n': self.n}"),
        ("", "def __setstate__(self, state): self.n = state['n']"),
    ],
)
def test_objects_that_are_pickled_in_other_ways_are_upgraded(client: Client, load: Load, base: str, body: str) -> None:
    source = f"""
        def make(): return Thing()
        class Thing({base}):
            {body}
            def __init__(self, *_): self.n = 0
            def count(self):
                self.n += 1
                return self.n
    """
    thing = client.create(load(source).Thing)
    client.call(thing, "count")
    client.upgrade(thing, load(source.replace("+= 1", "+= 10").replace("Thing", "Other")).Other)
    assert client.call(thing, "count") == 11


def test_classes_that_are_defined_in_functions_are_upgraded(client: Client) -> None:
    def release(step: int) -> type:
        class Part:
            def step(self) -> int:
                return step

        class Whole:
            def __init__(self) -> None:
                self.part = Part()

            def step(self) -> tuple[int, bool]:
                return self.part.step(), isinstance(self.part, Part)

        return Whole

    whole = client.create(release(1))
    client.upgrade(whole, release(2))
    assert client.call(whole, "step") == (2, True)


def test_a_missing_object_is_refused(client: Client) -> None:
    assert refused(client.ask(upgrading(7, Map))) == "NoSuchObject"
