"""The notice of an ObjectRef's end, with and without the help of Ray's private names."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any, cast

import pytest
import ray

from concoord_ray.client_on_ray.gateway_refs import new_ref
from concoord_ray.ray_private import ref_counts


class Ref:
    """Stands for an ObjectRef that reports its completion, and the drop of its last reference."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, tells_of_drops: bool = True) -> None:
        self.complete: Callable[[Any], None]
        self.drop: Callable[[bytes], None] | None = None
        self.ready: Future[Any] = Future()

        def add(ref: Ref, callback: Callable[[bytes], None]) -> bool:
            ref.drop = callback
            return True

        monkeypatch.setattr(ref_counts, "find", lambda *_: add if tells_of_drops else None)

    def _on_completed(self, callback: Callable[[Any], None]) -> None:
        self.complete = callback

    def future(self) -> Future[Any]:
        return self.ready


def test_on_end_unheld_reports_the_error_that_ray_get_would_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[BaseException | None] = []
    for result in (ray.exceptions.RayTaskError("call", "", KeyError("x")), ray.exceptions.ActorDiedError(), KeyError()):
        ref = Ref(monkeypatch)
        ref_counts.on_end_unheld(cast("Any", ref), told.append)
        ref.complete(result)
    assert isinstance(told[0], KeyError)
    assert isinstance(told[1], ray.exceptions.ActorDiedError)
    assert told[2] is None  # A result like any other.


def test_a_ref_reports_its_end_if_ray_reports_no_drops(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[object] = []
    ref = Ref(monkeypatch, tells_of_drops=False)
    gateway = SimpleNamespace(collect=SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda: (ref, ref))))
    _, on_end = new_ref(gateway, lambda: told.append("dropped"), has_receipts=True)
    on_end(told.append)
    ref.ready.set_result(True)
    assert (told, ref.drop) == ([None], None)
