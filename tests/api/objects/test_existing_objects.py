"""``get_if_exists=True`` and ``keyed()`` give the object that was described, or an error that says what to do."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import pickle
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import concoord_ray as concoord
from concoord_ray.api.objects import requested_settings
from concoord_ray.executor.state_machine.lifecycle import object_creation
from concoord_ray.executor.state_machine.methods import constructors
from concoord_ray.executor.state_machine.tables import groups
from concoord_ray.protocol.batches import RULES_VERSION
from concoord_ray.threadingobject import DSemaphore

pytestmark = pytest.mark.usefixtures("concoord_local")


def find(cls: Any, **options: Any) -> Any:
    return cls.options(name="shared", get_if_exists=True, **options)


@pytest.mark.parametrize("way", ["remote", "keyed"])
@pytest.mark.parametrize(
    ("cls", "setting", "first", "other", "method"),
    [
        (concoord.Semaphore, "value", 8, 2, "resize"),
        (concoord.BoundedSemaphore, "value", 8, np.int64(2), "resize"),
        (concoord.Semaphore, "holders_only", False, True, ""),
        (concoord.RateLimiter, "rate", 5.0, 0.5, "set_rate"),
        (concoord.WorkQueue, "max_attempts", None, 3, "configure"),
        (concoord.WorkQueue, "visibility_timeout", 60, dt.timedelta(seconds=5), "configure"),
        (concoord.PriorityQueue, "maxsize", np.int64(1), 2, ""),
        (concoord.Barrier, "parties", 2, 3, ""),
        (concoord.CountDownLatch, "count", 2, 3, ""),
    ],
)
def test_another_setting_is_refused_until_the_object_has_had_it(
    concoord_local, way, cls, setting, first, other, method
):
    get = getattr(find(cls), way)
    handle = get(**{setting: first})
    method = "configure" if way == "keyed" else method
    advice = rf"concoord\.get\('shared'\)\.{method}\(" if method else "Use another name"
    with pytest.raises(concoord.ObjectExists, match=f"exists with {setting}=.*{advice}"):
        get(**{setting: other})
    assert get(**{setting: first}) == handle  # A warning would be an error.
    if method:
        getattr(handle, method)(**{setting: other})
        concoord_local.restart()
        assert get(**{setting: other}) == get(**{setting: first}) == handle


def test_omitted_settings_and_equal_values_are_accepted():
    gpus = find(concoord.Semaphore).remote(4)
    assert gpus.acquire()
    for arguments in {}, {"value": 4.0}, {"value": np.int32(4)}, {"holders_only": False}:
        assert find(concoord.Semaphore).remote(**arguments) == gpus


def test_an_adaptive_rate_does_not_evict_the_values_that_workers_ask_for():
    limiter = find(concoord.RateLimiter).remote(1)
    limiter.set_rate(2)
    find(concoord.RateLimiter).remote(2)
    for rate in range(3, 100):
        limiter.set_rate(rate)
    assert [find(concoord.RateLimiter).remote(rate) for rate in (1, 2, 98, 99)] == [limiter] * 4
    with pytest.raises(concoord.ObjectExists, match="rate=99, and not 3"):
        find(concoord.RateLimiter).remote(3)


@contextlib.contextmanager
def earlier_release():
    """Execute slots as a release did that recorded no settings."""
    with pytest.MonkeyPatch.context() as patch:
        for module in groups, constructors:
            patch.setattr(module, "TRACKS_SETTINGS_SINCE", RULES_VERSION + 1)
        yield


def test_a_setting_that_an_earlier_release_has_replaced_is_not_refused(concoord_local):
    with earlier_release():
        gpus = find(concoord.Semaphore).remote(1)
        for value in 2, 3:
            gpus.resize(value)
    assert find(concoord.Semaphore).remote(1) == find(concoord.Semaphore).remote(3) == gpus
    for value in 1, 4:
        with pytest.warns(concoord.ArgumentsIgnored):
            assert find(concoord.Semaphore).remote(2) == gpus
        gpus.resize(value)
        concoord_local.restart()


def test_a_setting_that_an_earlier_release_has_not_changed_is_checked():
    with earlier_release():
        find(concoord.Semaphore).remote(8)
    with pytest.raises(concoord.ObjectExists):
        find(concoord.Semaphore).remote(2)


def test_a_family_that_an_earlier_release_has_configured_is_not_refused(concoord_local):
    with earlier_release():
        limits = find(concoord.RateLimiter).keyed(rate=5, burst=10)
        limits.configure(rate=10, burst=20)
    for rate in 11, 12:
        concoord_local.restart()
        with pytest.warns(concoord.ArgumentsIgnored):
            assert find(concoord.RateLimiter).keyed(rate=5, burst=10) == limits
        limits.configure(rate=rate, burst=20)


def test_a_family_that_an_earlier_release_has_not_configured_is_checked(concoord_local):
    with earlier_release():
        limits = find(concoord.RateLimiter).keyed(rate=5, burst=10)
    for rate in 10, 20, 30:
        concoord_local.restart()
        with pytest.raises(concoord.ObjectExists, match="configure"):
            find(concoord.RateLimiter).keyed(rate=7, burst=10)
        assert find(concoord.RateLimiter).keyed(rate=5, burst=10) == limits
        limits.configure(rate=rate, burst=10)


@pytest.mark.parametrize("is_decorated", [True, False])
def test_a_limit_that_an_earlier_release_has_replaced_is_not_refused(is_decorated):
    cls = clerk("hello", max_concurrency=2) if is_decorated else clerk("hello").options(max_concurrency=2)
    with earlier_release():
        concoord.upgrade(find(cls).remote(), cls.options(max_concurrency=8))
    with pytest.warns(concoord.ArgumentsIgnored, match="max_concurrency=8"):
        assert find(cls).remote().greet() == "hello"


def test_initial_contents_and_the_arguments_of_a_subclass_are_no_settings():
    pool = concoord.replicated(type("Semaphore", (DSemaphore,), {"__module__": __name__}))
    for cls in concoord.Counter, pool:
        first = find(cls).remote(1)
        with pytest.warns(concoord.ArgumentsIgnored):
            assert find(cls).remote(2) == first
        concoord.delete(first)


def test_a_condition_is_refused_with_another_lock() -> None:
    locks = [concoord.Lock.options(name=name).remote() for name in ("one", "two")]
    assert find(concoord.Condition).remote(locks[0]) == find(concoord.Condition).remote(locks[0])
    with pytest.raises(concoord.ObjectExists, match=r"'one'>, and not .*'two'"):
        find(concoord.Condition).remote(locks[1])


def test_a_family_is_refused_with_another_idle_ttl():
    family = find(concoord.Counter, idle_ttl=5).keyed()
    assert find(concoord.Counter, idle_ttl=5.0).keyed() == find(concoord.Counter).keyed() == family
    with pytest.raises(concoord.ObjectExists, match=r"idle_ttl=5, and not 6\. That cannot be changed"):
        find(concoord.Counter, idle_ttl=6).keyed()


@pytest.mark.parametrize("way", ["remote", "keyed"])
def test_another_ray_namespace_is_refused_if_both_are_explicit(concoord_local, monkeypatch, way):
    def get(ray_namespace, name, **options):
        context = SimpleNamespace(namespace=ray_namespace)
        ray = SimpleNamespace(is_initialized=lambda: True, get_runtime_context=lambda: context)
        monkeypatch.setattr(requested_settings, "ray", ray)
        return getattr(concoord.Map.options(name=name, get_if_exists=True, **options), way)()

    users = get("production", "users")
    concoord_local.restart()
    with pytest.raises(concoord.ObjectExists, match=r"'production'.* namespace='staging'.*concoord\.get\('users'\)"):
        get("staging", "users")
    assert get("staging", "users", namespace="staging") != users == concoord.get("users")
    assert get("production", "users", namespace="shop") == get("staging", "users", namespace="shop")
    for other in "serve", "concoord", str(uuid.uuid4()):
        assert get(other, "users") == users
        assert get(other, other) == get("staging", other)


@dataclass
class Plan:
    limits: Any


_LONG = "x" * 1000


@pytest.mark.parametrize("way", ["remote", "keyed"])
@pytest.mark.parametrize(
    ("first", "equal", "other"),
    [
        (5, 5.0, "5"),
        (None, None, {}),
        (f"{_LONG}a{_LONG}", f"{_LONG}a{_LONG}", f"{_LONG}b{_LONG}"),
        ({"daily": 100, "on": {"a", "b"}}, {"on": {"b", "a"}, "daily": 100.0}, {"daily": 5, "on": {"a", "b"}}),
        (Plan([*range(99), 1]), Plan([*range(99), 1]), Plan([*range(99), 2])),
        (np.eye(99), np.asfortranarray(np.eye(99)), np.eye(99, k=1)),
        (lambda x: x + 1, lambda x: x + 1, lambda x: x + 2),
    ],
    ids=lambda value: type(value).__name__,
)
def test_any_argument_that_differs_is_warned_of(way: str, first: Any, equal: Any, other: Any) -> None:
    class Quota:
        def __init__(self, plan: Any = (), *more: Any, **named: Any) -> None: ...

    def creator(name: str) -> Any:
        return getattr(concoord.replicated(Quota).options(name=name, get_if_exists=True), way)

    ways: dict[str, Callable[[Any], Any]] = {
        "plan": creator("plan"),
        "more": partial(creator("more"), 0),
        "named": lambda value: creator("named")(any_name=value),
    }
    for name, create in ways.items():
        assert create(first) == create(equal)  # A warning would be an error.
        with pytest.warns(concoord.ArgumentsIgnored, match=f"with another value for {name}"):
            create(other)


def test_a_class_cannot_be_decorated_again_with_another_name() -> None:
    total = type("Total", (), {})
    sales = concoord.replicated(name="sales", get_if_exists=True)(total)
    assert concoord.replicated(name="sales", get_if_exists=True)(total) is sales
    for options in {"name": "refunds"}, {}:
        with pytest.raises(concoord.ConfigurationError, match=r"already decorated with name='sales'.*Total\.options"):
            concoord.replicated(**options)(total)
    assert sales.remote().name == "sales"


def clerk(greeting: str, **options: Any) -> Any:
    """Return a class ``Clerk``; another greeting makes it an edited version."""

    class Clerk:
        async def greet(self) -> str:
            await asyncio.sleep(0)
            return greeting

    if greeting == "good day":
        Clerk.bow = lambda _: "bows"
    return concoord.replicated(Clerk, **options)


WAYS = {
    "remote": lambda cls: find(cls).remote(),
    "aio": lambda cls: asyncio.run(find(cls).aio()),
    "keyed": lambda cls: find(cls).keyed()["ann"],
    "pickled": lambda cls: pickle.loads(pickle.dumps(find(cls).remote())),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_handle_with_an_edited_class_refuses_calls_until_somebody_has_upgraded(way):
    first = WAYS[way](clerk("hello"))
    assert WAYS[way](clerk("hello")).greet() == "hello"
    edited, never_deployed = WAYS[way](clerk("good day")), WAYS[way](clerk("hi"))
    greet = edited.greet
    assert not hasattr(never_deployed, "wave")  # This refreshes the handle.
    for call in greet, greet.remote, greet.options(timeout=9), lambda: asyncio.run(greet.aio()), edited.bow:
        with pytest.raises(concoord.ObjectExists, match=r"upgrade\('shared', Clerk\).*concoord\.get\('shared'\)"):
            call()
    assert first.greet() == "hello"

    concoord.upgrade("shared", clerk("good day"))
    assert (greet(), edited.bow()) == ("good day", "bows")
    assert first.greet() == WAYS[way](clerk("hello")).greet() == "good day"  # An old worker.
    with pytest.raises(concoord.ObjectExists):
        never_deployed.greet()


def test_the_handle_that_refuses_calls_can_be_upgraded_and_deleted():
    find(clerk("hello")).remote()
    edited = find(clerk("hi")).remote()
    assert concoord.upgrade(edited, clerk("hi")).greet() == edited.greet() == "hi"
    concoord.delete(find(clerk("bye")).remote())
    assert not concoord.list_objects()


def test_rays_copy_of_a_class_that_a_function_has_defined_finds_its_object(monkeypatch):
    cls = clerk("hello")
    handle = find(cls).remote()
    cls.__qualname__ = "Clerk"  # As after Ray has sent the class to a worker.
    assert find(cls).remote() == handle
    monkeypatch.setattr(object_creation, "_KNOWS_CLASS_BY_ID_SINCE", RULES_VERSION + 1)
    with pytest.raises(concoord.ObjectExists, match="is a "):
        find(cls).remote()


def test_a_first_docstring_is_no_edit():
    def version(docstring):
        namespace = {"__name__": "__main__"}
        exec(f"class Clerk:\n    def greet(self):\n        {docstring}\n        self.n = 1", namespace)
        return find(concoord.replicated(namespace["Clerk"])).remote()

    assert version("").greet() is version("'Greet.'").greet() is None


def test_the_limit_of_the_decorator_is_deployed_like_an_edit():
    find(clerk("hello", max_concurrency=1)).remote()
    edited = find(clerk("hello", max_concurrency=2)).remote()
    with pytest.raises(concoord.ObjectExists, match=r"another max_concurrency than 2.*concoord\.upgrade"):
        edited.greet()
    concoord.upgrade("shared", clerk("hello", max_concurrency=2))
    assert edited.greet() == find(clerk("hello", max_concurrency=1)).remote().greet() == "hello"
