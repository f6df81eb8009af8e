"""A member's data directories, each of which is locked by one process at a time.

Ray may restart a member whose old process is still running and has its directory locked. That matters where nodes share
a file system, or one machine has several Ray nodes. The new process then starts empty, in a directory with the next
free suffix (``acceptor-0.2``, ``acceptor-0.3``, ...). It checks regularly whether a locked directory has become free.
So a member may have several directories. It uses the unlocked directory with the most recent data.

An operator may also copy ``acceptor-0`` to a name such as ``acceptor-0.1``. That copy has the acceptor's incarnation
(its identity in Paxos), but not its later promises. So it is never opened beside its original (``refuse_stale_copy``).
"""

from __future__ import annotations

import fcntl
import logging
import os
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

from concoord_ray.errors import StorageBusy, StorageError
from concoord_ray.interpreter.process_stat import read_stat
from concoord_ray.storage.disk.durable_writes import open_privately

logger = logging.getLogger(__name__)

LOCK_NAME = "lock"
#: How long to wait if other processes have locked all of a member's directories. A process that was told to exit may
#: need a moment.
_LOCK_TIMEOUT_S = 2.0
_POLL_INTERVAL_S = 0.1


def is_locked(directory: Path) -> bool:
    """Return whether a process has locked the directory; False if there is no such directory. Changes nothing.

    The test takes a shared lock for a moment. A process that tries to lock the directory just then will retry.
    """
    try:
        descriptor = os.open(directory / LOCK_NAME, os.O_RDONLY)
    except (FileNotFoundError, NotADirectoryError):
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def describe_holder(directory: Path) -> str:
    """Describe the process that has locked a directory, and the program that started its Ray, for error messages."""
    text = "another process"
    with suppress(OSError, ValueError):  # The process may have ended, or be on another machine.
        pid = int((directory / LOCK_NAME).read_bytes())
        text = f"process {pid}"
        raylet = read_stat(pid).parent
        starter = read_stat(raylet).parent
        if Path(f"/proc/{raylet}/comm").read_bytes() == b"raylet\n" and starter != 1:  # Process 1 adopts orphans.
            program, *arguments = Path(f"/proc/{starter}/cmdline").read_text(errors="replace").split("\0")
            script = next((word for word in arguments if word.endswith(".py")), program)  # The rest may be secret.
            text += f", whose Ray runs under process {starter} ({Path(script).name})"
    return text


class DirectoryLock:
    """An exclusive lock on a data directory. It lasts until ``release``, or until this process dies in any way."""

    def __init__(self, directory: Path) -> None:
        """Lock the directory. Raises ``StorageBusy`` if it is locked already, even by this process."""
        path = directory / LOCK_NAME
        self._path = path
        self._descriptor = open_privately(path, os.O_RDWR | os.O_CREAT)
        try:
            self._acquire(path)
        except BaseException:
            self.release()
            raise

    def _acquire(self, path: Path) -> None:
        """Take the ``flock`` without blocking, and record this pid in the file for other processes' error messages."""
        try:
            # Not lockf: its lock belongs to the whole process, and ends when any descriptor of the file is closed.
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip()
            raise StorageBusy(
                f"{path.parent} is in use by process {holder or 'unknown'}: a data directory belongs to one process. "
                "End that process. A directory of its own would let this one start, but without those data."
            ) from error
        if not self.is_at_path():  # The directory was renamed or deleted after the lock file was opened.
            raise StorageError(f"{path.parent} was set aside while it was being opened. Open it again.")
        with suppress(OSError):  # The pid is only for messages, and the disk may be full.
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, b"%d\n" % os.getpid(), 0)

    def is_at_path(self) -> bool:
        """Return whether the lock file is still at its path. If not, another process can lock the directory."""
        try:
            return os.path.samestat(os.fstat(self._descriptor), self._path.stat())
        except OSError:
            return False

    def is_removed(self) -> bool:
        """Return whether the lock file was deleted, and not only moved or hidden by another mount."""
        return os.fstat(self._descriptor).st_nlink == 0

    def release(self) -> None:
        """Unlock the directory."""
        os.close(self._descriptor)


class Opened(Protocol):
    """A member's data in one directory, which this process has locked."""

    @property
    def reach(self) -> Any:
        """How recent the data are, as a comparable value: an acceptor's ``Reach``, or the slot of a snapshot."""

    def close(self) -> None:
        """Close the data, and unlock their directory."""


T = TypeVar("T", bound=Opened)


class DataDirectory(NamedTuple):
    """One of a member's data directories, with its number. The first directory has the number 1."""

    number: int
    directory: Path


def directory_of(storage: str, name: str, ensemble: str) -> Path:
    """Return the directory that contains the data directories of all of an ensemble's members on a node."""
    return Path(storage, name, ensemble)


def directories_of(directory: Path) -> list[DataDirectory]:
    """Return all directories of a member. The first is ``directory``, even if that does not exist yet."""
    prefix = f"{directory.name}."
    more = []
    if directory.parent.is_dir():
        for path in directory.parent.glob(f"{prefix}*"):
            suffix = path.name.removeprefix(prefix)
            if suffix.isdigit():
                more.append(DataDirectory(int(suffix), path))
    return [DataDirectory(1, directory), *sorted(more)]


def locked_by_others(current: Path) -> list[Path]:
    """Return the member's directories that other processes have locked. This process has locked ``current``."""
    return [path for _, path in directories_of(current.with_suffix("")) if path != current and is_locked(path)]


class StaleCopy(StorageBusy):
    """Another directory has the votes of the same incarnation, and is in use or has later ones."""


def refuse_stale_copy(current: Path, end: int, end_in: Callable[[Path], int | None]) -> None:
    """Raise ``StaleCopy`` unless an acceptor may resume from ``current``, which it has locked and not written to.

    It may not if another directory of the same incarnation is in use or has a longer log. The local log ends at
    ``end``. ``end_in`` returns the incarnation's end in another directory, or None. A directory that was stashed as
    corrupt counts too, since its promises were made nonetheless (Rule P2).
    """
    first = current.with_suffix("")  # The member's first directory, which has no numeric suffix.
    others = [path for _, path in directories_of(first)] + sorted(first.parent.glob(f"{first.name}.*corrupt-*"))
    for other in others:
        if other == current or not other.is_dir():
            continue
        is_in_use = is_locked(other)  # Test this before reading the log, which may grow until its process ends.
        other_end = end_in(other)
        if other_end is not None and (is_in_use or other_end > end):
            raise StaleCopy(
                f"{current} is a copy of {other}, which "
                f"{'another process has open' if is_in_use else 'has later votes'}. With the copy, the acceptor would "
                f"take back promises. Move it out of {current.parent}."
            )


def open_most_recent(directory: Path, opener: Callable[[Path], T], timeout_s: float = _LOCK_TIMEOUT_S) -> T:
    """Call ``opener`` on a member's unlocked data directories, and return the most recent data (highest ``reach``).

    If other processes keep all the directories locked for ``timeout_s``, create and open a new directory. But if a
    stale copy is unlocked, raise its ``StaleCopy``, which tells the operator to remove the copy.

    If ``opener`` raises ``StorageBusy`` for an existing directory, that directory is skipped. Other errors propagate.
    """
    until_s = time.monotonic() + timeout_s
    while True:
        most_recent, stale = _open_free(directories_of(directory), opener)
        if most_recent is not None:
            return most_recent
        if time.monotonic() >= until_s:
            if stale is not None:
                raise stale
            last_number = directories_of(directory)[-1].number
            fresh = directory.with_name(f"{directory.name}.{last_number + 1}")
            logger.warning("other processes have every directory of this member; it starts with %s", fresh)
            return opener(fresh)
        time.sleep(_POLL_INTERVAL_S)


def _open_free(candidates: list[DataDirectory], opener: Callable[[Path], T]) -> tuple[T | None, StaleCopy | None]:
    """Open the unlocked candidate with the most recent data (``reach``), if any. Also return any stale copy's error."""
    best: T | None = None
    stale = None
    with ExitStack() as opened:  # Holds the best candidate so far, and closes it after an error.
        for _, directory in reversed(candidates):  # With equal ``reach``, the later directory wins.
            try:
                data = opener(directory)
            except StaleCopy as error:
                stale = error
                continue
            except StorageBusy:
                continue
            if best is None or data.reach > best.reach:
                opened.close()
                best = data
                opened.callback(best.close)
            else:
                data.close()
        opened.pop_all()
    return best, stale
