"""Return freed memory to the system. The C library keeps all that lies below the last block that is still in use."""

from __future__ import annotations

import ctypes
import gc
import time

#: Trimming takes at most one part in this many of a process's time. It takes long if the heap is large.
_PARTS = 100


class Trimmer:
    """Trims the heap of this process. Only glibc needs that, and has a function for it."""

    def __init__(self) -> None:
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", lambda _: 0)
        self._not_before_s = 0.0

    def trim(self, *, collects: bool = False) -> bool:
        """Trim the heap, with ``collects`` after a full garbage collection. Return False if it is too soon for that."""
        if time.monotonic() < self._not_before_s:
            return False
        began_s = time.thread_time()
        if collects:
            gc.unfreeze()
            gc.collect()
        self._trim(0)
        self._not_before_s = time.monotonic() + _PARTS * (time.thread_time() - began_s)
        return True
