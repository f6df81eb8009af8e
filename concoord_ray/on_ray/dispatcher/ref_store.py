"""The ``ObjectRef``s that a dispatcher holds on behalf of the replicas, so that Ray does not free their values."""

from __future__ import annotations

import threading
from collections.abc import Container, Iterable, Mapping
from typing import Any

#: How long a ref is retained after it was found unused. This gives a reader that has just read it time to borrow it,
#: and a caller that is about to store it time to renew its deposit (``caller.stored_refs``).
GRACE_S = 3.0


class RefStore:
    """Refs by key, with mark-and-sweep eviction. Thread-safe."""

    def __init__(self) -> None:
        self._refs: dict[str, Any] = {}
        #: For each evictable ref: since when it has been unused, or None. The results of running calls are not listed.
        self._unused_since_s: dict[str, float | None] = {}
        self._lock = threading.Lock()

    @property
    def needs_sweep(self) -> bool:
        """Whether any ref is evictable."""
        return bool(self._unused_since_s)

    def get(self, key: str) -> Any:
        """Return a ref, or None."""
        return self._refs.get(key)

    def pin(self, key: str, ref: Any) -> None:
        """Add the result of a running call. It cannot be evicted until ``add`` is called for it."""
        with self._lock:
            self._refs[key] = ref
            self._unused_since_s.pop(key, None)

    def add(self, refs: Mapping[str, Any]) -> None:
        """Add or unpin refs. They are evicted once they have been unused for ``GRACE_S``."""
        with self._lock:
            self._refs.update(refs)
            self._unused_since_s.update(dict.fromkeys(refs))

    def renew(self, keys: Iterable[str]) -> None:
        """Restart the grace period of these refs, because a reader still needs them."""
        with self._lock:
            self._unused_since_s.update({key: None for key in keys if key in self._unused_since_s})

    def sweep(self, in_use: Container[str], now_s: float) -> None:
        """Evict the refs whose keys have not been ``in_use`` for ``GRACE_S``."""
        with self._lock:
            for key, since_s in list(self._unused_since_s.items()):
                if key in in_use:
                    self._unused_since_s[key] = None
                elif since_s is None:
                    self._unused_since_s[key] = now_s
                elif now_s >= since_s + GRACE_S:
                    del self._unused_since_s[key], self._refs[key]
