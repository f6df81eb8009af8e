"""Detect a client process's death at once by its pidfd, so that its locks need not wait for its lease to expire.

This runs in the gateway, an actor on the client's node. A process's start time guards against reused pids.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import sys
from collections.abc import Callable
from typing import NamedTuple

from concoord_ray.interpreter.process_stat import read_stat
from concoord_ray.roles.messaging.wire import WatchProcess

logger = logging.getLogger(__name__)

#: The number of Linux's system call ``pidfd_open``, on both x86-64 and ARM.
_PIDFD_OPEN = 434


def start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot; None if there is no such process, or no way to know."""
    try:
        return read_stat(pid).start_ticks
    except OSError:
        return None


def _open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits. Raises OSError if pidfds are unavailable."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    if sys.platform != "linux":
        raise OSError("only Linux has pidfds")
    # Conda builds its Pythons for old kernels, and so without that function.
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


class _Watched(NamedTuple):
    descriptor: int
    watch: WatchProcess


class Watches:
    """The client processes that one gateway watches. ``died`` is called with the session of each that dies.

    A killed process sends nothing, so its locks would stay held for its session's TTL. But the kernel makes a
    process's pidfd readable when the process ends. So each client tells its node's gateway its pid.

    Invariant: ``died`` is called only if the client's process has certainly ended. A process is watched only if its
    start time is the one that the client reported, so neither a reused pid nor a pid of another namespace is mistaken
    for the client. If a process cannot be watched, its session ends with its TTL.
    """

    def __init__(self, limit: int, died: Callable[[int], None]) -> None:
        self._limit = limit
        self._died = died
        #: By pid.
        self._watched: dict[int, _Watched] = {}

    def watch(self, watch: WatchProcess) -> None:
        """Start to watch a client's process, so that ``died`` is called with its session when the process ends.

        If the process is watched already, the new session replaces the earlier session.
        """
        known = self._watched.get(watch.pid)
        if known is not None and known.watch.started == watch.started:
            self._watched[watch.pid] = known._replace(watch=watch)
            return
        if known is None and len(self._watched) >= self._limit:
            return  # At the limit the process is not watched, and its session ends with its TTL.
        try:
            descriptor = _open_pidfd(watch.pid)
        except OSError as error:
            logger.info("process %d cannot be watched (%s); its session ends with its TTL", watch.pid, error)
            return
        if start_time(watch.pid) != watch.started:  # Check after opening: the pid may have been reused just before.
            os.close(descriptor)
            return
        if known is not None:  # The previously watched process has died, and its pid was reused.
            self._ended(watch.pid)
        self._watched[watch.pid] = _Watched(descriptor, watch)
        asyncio.get_running_loop().add_reader(descriptor, self._ended, watch.pid)

    def close(self) -> None:
        """Stop watching all processes."""
        for watched in self._watched.values():
            asyncio.get_running_loop().remove_reader(watched.descriptor)
            os.close(watched.descriptor)
        self._watched.clear()

    def _ended(self, pid: int) -> None:
        descriptor, watch = self._watched.pop(pid)
        asyncio.get_running_loop().remove_reader(descriptor)
        os.close(descriptor)
        logger.info("process %d has died; its session %d ends", pid, watch.session)
        self._died(watch.session)
