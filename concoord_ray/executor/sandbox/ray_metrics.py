"""Make ``ray.util.metrics`` work in a method. The executor is no Ray worker, so its replica exports the values."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any

from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch
from concoord_ray.protocol.monitoring import MethodMetric
from concoord_ray.runtime.context import sandboxed_call

_RECORDING_METHODS = {"Counter": "inc", "Gauge": "set", "Histogram": "observe"}


def metrics_patches(metrics: Any) -> Iterator[Patch]:
    """Yield the patches for the module ``ray.util.metrics``."""
    for kind, name in _RECORDING_METHODS.items():
        cls = getattr(metrics, kind)
        yield Assignment(cls, name, _recording(kind, getattr(cls, name)))


def _recording(kind: Any, real: Callable[..., None]) -> Callable[..., None]:
    """Wrap a method of a metric, so that it also passes its measurement to the running call's effects."""
    parameter = inspect.signature(real).parameters.get("value")  # A test's mock has none.
    default: Any = None if parameter is None else parameter.default

    @functools.wraps(real)
    def record(self: Any, *args: Any, **kwargs: Any) -> None:
        real(self, *args, **kwargs)  # This validates the value and the tags.
        if (call := sandboxed_call()) is None:
            return
        arguments = dict(zip(("value", "tags"), args, strict=False), **kwargs)
        try:
            value = float(arguments.get("value", default))
        except (TypeError, OverflowError):  # A gauge ignores None, and a metric with an invalid name anything.
            return
        info = self.info
        tags = info["default_tags"] | (arguments.get("tags") or {})
        metric = MethodMetric(
            kind=kind,
            name=_encodable(info["name"]),
            description=_encodable(info["description"]),
            boundaries=tuple(map(float, info.get("boundaries", ()))),
            tags=tuple((_encodable(key), _encodable(tags.get(key, ""))) for key in info["tag_keys"]),
        )
        call.effects.record_metric(call, metric, value)

    return record


def _encodable(text: str) -> str:
    """Return a plain string without lone surrogates, as a message needs. ``text`` may be a member of an enum."""
    return str.encode(text, errors="backslashreplace").decode()
