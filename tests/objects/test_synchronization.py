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
    ("flags", "of_counter", "of_semaphore", "of_lock"),
    [
        (MethodFlag.PLAIN, "increment decrement", "extend resize", "extend extend_all"),
        (MethodFlag.AUDITED, "", "", "force_release"),
        (MethodFlag.READONLY, "getvalue", "value locked describe inspect", "locked inspect"),
        (MethodFlag.PARKS | MethodFlag.ACQUIRES, "", "acquire", "acquire acquire_fenced acquire_all"),
        (MethodFlag.RELEASES, "", "release", "release release_all"),
        (MethodFlag.IN_CALLER, "", "holding", "holding"),
        (MethodFlag.PARKS | MethodFlag.AWAITS_LOSS, "", "lost", "lost lost_all"),
    ],
)
def test_each_method_has_its_flags(flags: MethodFlag, of_counter: str, of_semaphore: str, of_lock: str) -> None:
    for cls, names in ((Counter, of_counter), (Semaphore, of_semaphore), (Lock, of_lock)):
        expected = flags | MethodFlag.SHARES_LOCKS if cls is Lock else flags
        assert {name for name, each in method_flags(cls).items() if each == expected} == {*names.split()}


def test_a_semaphores_arguments_are_named_as_in_threading() -> None:
    def names(function: Any) -> list[tuple[str, Any]]:
        return [(p.name, p.default) for p in inspect.signature(function).parameters.values()]

    assert names(Semaphore.acquire)[:3] == names(threading.Semaphore.acquire)


def test_calling_a_lock_outside_of_an_ensemble_names_the_decorator() -> None:
    with pytest.raises(RuntimeError, match=r"@concoord\.replicated"):
        Lock().acquire()
    with pytest.raises(RuntimeError, match=r"@concoord\.replicated"):
        Semaphore().acquire()
