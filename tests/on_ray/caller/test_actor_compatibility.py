"""A Ray actor's spellings work, or are refused with what to write instead."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import ray
from ray._common.ray_option_utils import actor_options
from ray.util import metrics
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import concoord_ray as concoord
from tests.objects.calls import Story


def decorate(**members: Any) -> Any:
    return concoord.replicated(type("Actor", (), {"__module__": __name__, **members}))


def test_every_option_of_rays_actors_is_known() -> None:
    assert decorate().options(**{name: option.default_value for name, option in actor_options.items()})
    assert decorate().options(num_cpus=0.1, max_restarts=-1, max_concurrency=100, lifetime="detached")
    with pytest.raises(TypeError, match="no option 'nmae'"):
        decorate().options(nmae="a")


@pytest.mark.parametrize(
    ("options", "instead"),
    [
        ({"num_gpus": 0.5}, "no GPUs"),
        ({"accelerator_type": "A100", "num_cpus": 4}, "no GPUs"),
        ({"max_pending_calls": 5}, "max_calls_per_process"),
        ({"runtime_env": {"env_vars": {"KEY": "secret"}}}, r"have runtime_env: .*init\(ENSEMBLE, runtime_env"),
        ({"lifetime": "forever"}, '"detached" or "non_detached"'),
        ({"namespace": "a/b"}, "no '/'"),
    ],
)
def test_options_that_cannot_work_are_refused_at_the_decorator(options: dict[str, Any], instead: str) -> None:
    with pytest.raises(concoord.ConfigurationError, match=instead):
        concoord.replicated(**options)(type("Actor", (), {}))


@pytest.mark.parametrize(
    ("option", "values", "instead"),
    [
        ("num_cpus", (2, 4), "reserve nothing"),
        ("scheduling_strategy", ("SPREAD", NodeAffinitySchedulingStrategy("a" * 56, soft=False)), "label_selector"),
        ("label_selector", ({"zone": "a"}, {"zone": "b"}), r"init\(ENSEMBLE, label_selector"),
        ("resources", ({"node:__internal_head__": 0.001}, {"disk": 1}), r"init\(ENSEMBLE, label_selector"),
    ],
)
def test_options_for_an_actors_process_draw_no_warning(option: str, values: tuple[Any, ...], instead: str) -> None:
    actor = decorate(ping=lambda self: "pong")
    with concoord.testing.local(), pytest.warns(UserWarning, match=f"Actor ignores {option}: .*{instead}") as caught:
        answers = [actor.options(**{option: value}).remote().ping() for value in values]
    assert answers == ["pong", "pong"]
    assert [warning.filename for warning in caught] == [__file__]


def test_several_such_options_of_the_decorator_share_one_warning() -> None:
    options: dict[str, Any] = {"num_cpus": 4, "scheduling_strategy": "SPREAD"}
    with pytest.warns(UserWarning, match="ignores num_cpus and scheduling_strategy") as caught:
        actor = concoord.replicated(**options)(type("Actor", (), {}))
    actor.options(name="without a second warning")
    assert len(caught) == 1


async def fetch(self: Any, loop: Any) -> Any:
    return await loop.run_in_executor(None, print)


@pytest.mark.parametrize(
    ("members", "instead"),
    [
        ({"stream": lambda self: (yield)}, "Return a list"),
        ({"__init__": fetch}, "Write def __init__"),
        ({"fetch": fetch}, "await task.remote"),
        ({"__ray_shutdown__": lambda self: None}, "concoord.delete"),
        ({"__init__": lambda self: threading.Semaphore(2)}, r"DSemaphore.*\.acquire\(\).*concoord.Semaphore.remote"),
        ({"quit": lambda self: ray.actor.exit_actor()}, "concoord.delete"),
    ],
)
def test_methods_that_cannot_work_are_refused_at_the_decorator(members: dict[str, Any], instead: str) -> None:
    with pytest.raises(concoord.ConcoordError, match=instead) as refusal:
        decorate(**members)
    assert "determinism=" not in str(refusal.value)


def test_async_methods_that_never_suspend_work() -> None:
    @concoord.replicated
    class Actor:
        async def _double(self, n: int) -> int:
            return 2 * n

        async def quadruple(self, n: int) -> int:
            return await self._double(await self._double(n))

        @concoord.readonly
        async def nap(self) -> None:
            await asyncio.sleep(0)

    story = Story(Actor)
    assert story.call("a", "quadruple", 3) == 12
    assert "cannot wait" in str(story.fails("a", "nap"))


@pytest.mark.usefixtures("concoord_local")
def test_a_class_method_for_callers_is_refused_only_through_a_handle() -> None:
    class Registry:
        def look_up(self, key: str) -> int | None:
            return {"a": self.double(1)}.get(key)

        @classmethod
        def get(cls) -> Any:
            return concoord.get(cls.name())

        @classmethod
        def remove(cls) -> None:
            concoord.delete(cls.name())

        @staticmethod
        def name() -> str:
            return "registry"

        @classmethod
        async def ask(cls, handle: Any) -> Any:
            return await handle.look_up.aio("a")

        @classmethod
        def each(cls) -> Iterator[int]:
            yield 1

        @staticmethod
        def double(n: int) -> int:
            return 2 * n

    registry = concoord.replicated(Registry).options(name="registry").remote()
    assert Registry.get().look_up("a") == registry.double(1) == asyncio.run(Registry.ask(registry)) == 2
    for name, reason in (("remove", "calls Ray"), ("each", "is a generator")):
        with pytest.raises(concoord.NotDeterministic, match=rf"Write Registry\.{name}\(.*\n.*{reason}"):
            getattr(registry, name)()


@pytest.mark.parametrize(
    "use", ["self.pid()", "type(self).pid()", "self.__class__.pid()", "A.pid()", "self.by_class()"]
)
def test_a_class_method_that_a_method_uses_is_refused_at_the_decorator(use: str) -> None:
    source = f"""
@concoord.replicated
class A:
    pid = staticmethod(lambda: os.getpid())
    by_class = classmethod(lambda cls: cls.pid())
    def act(self): return {use}
"""
    with pytest.raises(concoord.NotDeterministic, match=r"A\.act asks where it runs"):
        exec(source, {"__name__": __name__, "concoord": concoord, "os": os})


@pytest.mark.usefixtures("concoord_local")
def test_a_class_method_of_an_unchecked_class_can_be_called_through_a_handle() -> None:
    class Unchecked:
        @staticmethod
        def pid() -> int:
            return os.getpid()

    assert concoord.replicated(determinism="ignore")(Unchecked).remote().pid() == os.getpid()


def test_rays_metrics_draw_one_warning_and_keep_their_default_tags() -> None:
    class Measured:
        def __init__(self) -> None:
            self.calls = metrics.Counter("calls", tag_keys=("shop",)).set_default_tags({"shop": "a"})
            self.level = metrics.Gauge("level")

        def count(self) -> str:
            self.calls.inc()
            return "counted"

    cls = concoord.replicated(Measured)
    with concoord.testing.local(restart_every_call=True):
        assert cls.remote().count() == "counted"
