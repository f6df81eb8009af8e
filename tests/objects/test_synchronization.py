"""Locks and semaphores have the signatures of ``threading``, and handles know each method's flags."""

from __future__ import annotations

import inspect
import threading
from typing import Any

import pytest

from concoord_ray.objects import Counter, Lock, Semaphore
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.methods import method_flags


@pytest.mark.parametrize(
    ("cls", "methods"),
    [
        (Counter, {"increment": MethodFlag.PLAIN, "decrement": MethodFlag.PLAIN, "getvalue": MethodFlag.READONLY}),
        (
            Semaphore,
            {
                "acquire": MethodFlag.PARKS | MethodFlag.TAKES,
                "release": MethodFlag.GIVES_BACK,
                "holding": MethodFlag.IN_CALLER,
                "lost": MethodFlag.PARKS | MethodFlag.AWAITS_LOSS,
                "extend": MethodFlag.PLAIN,
                "resize": MethodFlag.PLAIN,
                "value": MethodFlag.READONLY,
                "locked": MethodFlag.READONLY,
                "describe": MethodFlag.READONLY,
                "inspect": MethodFlag.READONLY,
            },
        ),
        (
            Lock,
            {
                "acquire": MethodFlag.PARKS | MethodFlag.TAKES,
                "acquire_fenced": MethodFlag.PARKS | MethodFlag.TAKES,
                "release": MethodFlag.GIVES_BACK,
                "locked": MethodFlag.READONLY,
                "lost": MethodFlag.PARKS | MethodFlag.AWAITS_LOSS,
                "extend": MethodFlag.PLAIN,
                "extend_all": MethodFlag.PLAIN,
                "force_release": MethodFlag.PLAIN,
                "acquire_all": MethodFlag.PARKS | MethodFlag.TAKES,
                "release_all": MethodFlag.GIVES_BACK,
                "holding": MethodFlag.IN_CALLER,
                "inspect": MethodFlag.READONLY,
            },
        ),
    ],
)
def test_each_method_has_its_flags(cls: type, methods: dict[str, MethodFlag]) -> None:
    assert method_flags(cls) == methods


@pytest.mark.parametrize(("ours", "theirs"), [(Semaphore.acquire, threading.Semaphore.acquire)])
def test_a_semaphores_arguments_are_named_as_in_threading(ours: Any, theirs: Any) -> None:
    def names(function: Any) -> list[tuple[str, Any]]:
        return [(p.name, p.default) for p in inspect.signature(function).parameters.values()]

    assert names(ours)[: len(names(theirs))] == names(theirs)


def test_calling_a_lock_outside_of_an_ensemble_names_the_decorator() -> None:
    with pytest.raises(RuntimeError, match=r"@concoord\.replicated"):
        Lock().acquire()
    with pytest.raises(RuntimeError, match=r"@concoord\.replicated"):
        Semaphore().acquire()
