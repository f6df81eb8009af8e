"""Unpickle a ``concoord.proxy``. Ray's pickles of proxies name this module, so it cannot move."""

from __future__ import annotations

from typing import Any

from concoord_ray.protocol.tags import stored


@stored("proxy_of")
def proxy_of(handle: Any, cls: type, kinds: dict[str, str]) -> Any:
    """Unpickle a ``concoord.proxy``. The handle creates it, because replicas have their own handle and proxy types."""
    return handle.concoord_proxy(cls, kinds)
