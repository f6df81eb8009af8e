"""The notice of an ObjectRef's end, with and without the help of Ray's private names."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.on_ray.caller.gateway_refs import new_ref
from concoord_ray.on_ray.ray_private import ref_counts


class Ref:
    """Stands for an ObjectRef that reports its completion, and the drop of its last reference."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, tells_of_drops: bool = True) -> None:
        self.drop: Callable[[bytes], None] | None = None
        self.ready: Future[Any] = Future()

        def add(ref: Ref, callback: Callable[[bytes], None]) -> bool:
            ref.drop = callback
            return True

        monkeypatch.setattr(ref_counts, "find", lambda *_: add if tells_of_drops else None)

    def future(self) -> Future[Any]:
        return self.ready


def test_a_ref_reports_its_end_if_ray_reports_no_drops(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[object] = []
    ref = Ref(monkeypatch, tells_of_drops=False)
    gateway = SimpleNamespace(collect=SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda: (ref, ref))))
    _, on_end = new_ref(gateway, lambda: told.append("dropped"))
    on_end(told.append)
    ref.ready.set_result(True)
    assert (told, ref.drop) == ([None], None)
