"""The refs that a dispatcher has in the place of the replicas, so that Ray keeps their values."""

from __future__ import annotations

import threading
from collections.abc import Container, Iterable, Mapping
from typing import Any

#: A ref stays this long after it was found to be unused. A reader that has just taken it borrows it meanwhile, and a
#: caller that is about to store it deposits it again (``caller.stored_refs``).
GRACE_S = 3.0


class Shelf:
    """Refs by their keys. Any thread may use it."""

    def __init__(self) -> None:
        self._refs: dict[str, Any] = {}
        #: For each ref that may go: since when it has been unused, or None. The results of running calls may not.
        self._unused_since_s: dict[str, float | None] = {}
        self._lock = threading.Lock()

    @property
    def needs_sweep(self) -> bool:
        """Whether any ref may go."""
        return bool(self._unused_since_s)

    def get(self, key: str) -> Any:
        """Return a ref, or None."""
        return self._refs.get(key)

    def pin(self, key: str, ref: Any) -> None:
        """Add the result of a running call. It stays until ``keep`` is called for it."""
        with self._lock:
            self._refs[key] = ref
            self._unused_since_s.pop(key, None)

    def keep(self, refs: Mapping[str, Any]) -> None:
        """Add refs, which stay for as long as they are in use."""
        with self._lock:
            self._refs.update(refs)
            self._unused_since_s.update(dict.fromkeys(refs))

    def renew(self, keys: Iterable[str]) -> None:
        """Record that a reader has a use for these refs."""
        with self._lock:
            self._unused_since_s.update({key: None for key in keys if key in self._unused_since_s})

    def sweep(self, in_use: Container[str], now_s: float) -> None:
        """Drop the refs that have been unused for long enough."""
        with self._lock:
            for key, since_s in list(self._unused_since_s.items()):
                if key in in_use:
                    self._unused_since_s[key] = None
                elif since_s is None:
                    self._unused_since_s[key] = now_s
                elif now_s >= since_s + GRACE_S:
                    del self._unused_since_s[key], self._refs[key]
