"""Tune when glibc's malloc returns freed memory to the operating system.

By default, glibc retains all free memory below the last block in use, indefinitely. It returns the free memory above
that block at once, even if the next call needs it again.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import time

#: Trimming, which is slow for a large heap, may take at most one part in this many of a process's time.
_PARTS = 100
#: Parameters of ``mallopt``, from malloc.h.
_M_TOP_PAD = -2
_M_MMAP_THRESHOLD = -3
#: The largest block that glibc can be configured to allocate from a heap. A larger block always gets a new mapping.
_LARGEST_BLOCK_BYTES = 32 << 20
#: The free space that is retained at the top of a heap. A thread's heap grows in segments of this size, and with less
#: padding, glibc would unmap each segment as soon as it is empty.
_TOP_PAD_BYTES = 64 << 20
#: glibc looks at the top of a heap only when a block of 64 kB or more is freed.
_TRIM_TRIGGER_BYTES = 128 << 10


def retain_until_trimmed() -> None:
    """Make glibc retain freed memory for reuse, until ``Trimmer.trim`` or ``shrink_heap_of_thread`` releases it.

    Each large value would otherwise arrive in fresh pages, and a page fault costs more than filling the page.
    """
    _set_option(_M_MMAP_THRESHOLD, _LARGEST_BLOCK_BYTES)
    _set_option(_M_TOP_PAD, _TOP_PAD_BYTES)


def shrink_heap_of_thread() -> None:
    """Release the memory that ``retain_until_trimmed`` has retained at the top of the calling thread's heap.

    ``Trimmer.trim`` does that only for the main thread's heap.
    """
    _set_option(_M_TOP_PAD, 0)
    bytearray(_TRIM_TRIGGER_BYTES)
    _set_option(_M_TOP_PAD, _TOP_PAD_BYTES)


def _set_option(parameter: int, value: int) -> None:
    """Call ``mallopt``, if the C library has it."""
    getattr(_c_library(), "mallopt", lambda *_: 0)(parameter, value)


@functools.cache  # Each CDLL defines a class, which only the garbage collector frees.
def _c_library() -> ctypes.CDLL:
    return ctypes.CDLL(None)


class Trimmer:
    """Trims the heap of this process. Only glibc needs that, and has a function for it."""

    def __init__(self) -> None:
        self._trim = getattr(_c_library(), "malloc_trim", lambda _: 0)
        self._not_before_s = 0.0

    def trim(self, *, collects: bool = False) -> bool:
        """Trim the heap, after a full garbage collection if ``collects``. Return False if rate-limited instead."""
        if time.monotonic() < self._not_before_s:
            return False
        began_s = time.thread_time()
        if collects:
            gc.unfreeze()
            gc.collect()
        self._trim(0)
        self._not_before_s = time.monotonic() + _PARTS * (time.thread_time() - began_s)
        return True
