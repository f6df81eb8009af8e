"""The shipped classes are exported, typed, and need no Ray."""

from __future__ import annotations

import sys
from typing import Any

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.typed import TypedCreator, TypedMethod
from tests.executor.state_machine.log import calling
from tests.support.members import members


def test_every_shipped_class_is_exported_as_a_replicated_subclass() -> None:
    assert "Lock" in objects.__all__
    for name in objects.__all__:
        exported, plain = getattr(concoord, name), getattr(objects, name)
        assert exported.__bases__ == (plain,)
        assert hasattr(exported, "remote")
        assert not hasattr(plain, "remote")


def test_the_types_of_shipped_objects_describe_the_real_classes() -> None:
    """The type checker does the work here. The protocols in ``runtime.typed`` cannot name these classes."""

    def as_protocols(
        method: concoord.Method[[int], str], cls: concoord.ReplicatedClass[[int], str]
    ) -> tuple[TypedMethod[[int], str], TypedCreator[[int], str]]:
        return method, cls

    assert isinstance(concoord.Lock.options(name="a"), concoord.ReplicatedClass)


def test_a_handle_offers_no_hooks_or_steps_of_its_primitive() -> None:
    public = "acquire acquire_all acquire_fenced extend extend_all force_release holding inspect locked lost release"
    assert sorted(method_flags(concoord.RLock)) == sorted([*public.split(), "lost_all", "release_all"])


class Modules:
    def has(self, name: str) -> bool:
        return name in sys.modules


def test_executors_run_and_save_shipped_objects_without_ray() -> None:
    counter: Any = concoord.Counter
    with members() as here:
        made = here.create(counter, 5).object_id
        assert type(here.state(load=True).objects[made].instance) is counter
        assert not here.client.call(calling(here.create(Modules).object_id, "has", "ray"))
