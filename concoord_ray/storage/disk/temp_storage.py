"""Members' data without ``storage=``: unsynced files in the node's Ray directory, which outlive the members' processes.

Ray's memory monitor kills all members of a node at once. Whatever a process has written is in the kernel by then, so
the next process finds it without any fsync. The data must not outlive the kernel, though: after a power failure any
part of them may be missing. Therefore the path contains Ray's id of the node. A node that is restarted has a new
id, and its members begin without data (Rule P3).

**A full, stalled or removed directory never ends a member.** The member reports a ``fault``, and writes the missing
data when it can. Meanwhile nothing relies on data that would end with its process: an acceptor stops answering, and
the log that a replica's last snapshot needs is retained.

This module manages the directories. ``temp_snapshots`` stores a replica's data in them, and ``journal`` an acceptor's,
whose newest records are in a **tail** file in shared memory.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import socket
import time
from collections.abc import Collection, Iterable, Iterator
from hashlib import blake2b
from pathlib import Path

from concoord_ray.errors import StorageFailed
from concoord_ray.storage.disk.data_directories import LOCK_NAME, DirectoryLock, is_locked
from concoord_ray.storage.disk.durable_writes import wrap_os_errors

logger = logging.getLogger(__name__)

#: Space is reserved, and files are rewritten, only if this much would remain. Otherwise the disk would stay full.
_SPARE_BYTES = 1 << 20
#: A disk counts as stalled if an operation takes this long.
_STALLED_S = 2.0
_SHARED_MEMORY = "/dev/shm"
_TAIL_PREFIX = "concoord-tail-"
#: An acceptor touches its tail every few seconds. A tail that has not been touched for this long is deleted.
_ABANDONED_S = 3600.0


def temp_dir_of(session: Path, node_id: str) -> Path:
    """Return the directory for the data of all ensembles on a node, given the directory of its Ray session."""
    return session / f"concoord-{socket.gethostname()}-{node_id}"


def find_shared_memory() -> str:
    """Return the directory whose files are in this machine's memory, or "" if there is none, as on macOS."""
    return _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK | os.X_OK) else ""


def tail_of(directory: Path, shared_memory: str) -> Path:
    """Return the path of the tail of the journal in ``directory``. Without shared memory, it is in that directory."""
    if not shared_memory:
        return directory / "tail"
    return Path(shared_memory, _TAIL_PREFIX + blake2b(bytes(directory), digest_size=16).hexdigest())


def delete(directory: Path, shared_memory: str) -> None:
    """Delete a directory with members' data, and their tails. Errors are ignored, since members may do so at once."""
    tails = [tail_of(Path(folder), shared_memory) for folder, _, _ in os.walk(directory)]
    shutil.rmtree(directory, ignore_errors=True)
    for tail in tails:
        with contextlib.suppress(OSError):
            tail.unlink()


def sweep(session: Path, dead_nodes: Collection[str], shared_memory: str) -> None:
    """Delete the data that ended nodes have left on this machine. No member will ever read them.

    A node has ended if it is in ``dead_nodes``, or if its Ray session has no running raylet. All Ray sessions in the
    parent directory of ``session`` are searched.
    """
    for temp_dir in session.parent.glob("session_2*/concoord-*"):  # Not the link ``session_latest``.
        node_id = temp_dir.name.rpartition("-")[2]
        if temp_dir != temp_dir_of(temp_dir.parent, node_id):  # Another machine's, whose raylet cannot be probed.
            continue
        with contextlib.suppress(OSError):  # It is another user's, or another member has just deleted it.
            has_ended = node_id in dead_nodes or not _has_raylet(temp_dir.parent)
            if has_ended and not any(is_locked(lock.parent) for lock in temp_dir.glob(f"*/*/{LOCK_NAME}")):
                delete(temp_dir, shared_memory)
    if shared_memory:
        _delete_abandoned_tails(Path(shared_memory))


def _delete_abandoned_tails(shared_memory: Path) -> None:
    for tail in shared_memory.glob(f"{_TAIL_PREFIX}*"):
        with contextlib.suppress(OSError):
            if time.time() - tail.stat().st_mtime > _ABANDONED_S:  # Its directory was deleted externally.
                tail.unlink()


def _has_raylet(session: Path) -> bool:
    """Return whether a raylet listens at one of the sockets of a Ray session."""
    for path in session.glob("sockets/raylet*"):
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(ConnectionRefusedError):
            probe.setblocking(False)  # noqa: FBT003
            probe.connect(str(path))
            return True
    return False


class TempDirectory:
    """One member's directory, ``TEMP_DIR/RUN/MEMBER``, which this process has locked unless there is a ``fault``.

    One thread at a time may use the disk. Another thread may call ``check_stall`` and ``failed``, which do no I/O.
    """

    def __init__(self, path: Path) -> None:
        """Create and lock the directory. If that fails and the directory has no data, only set ``fault``.

        Raises ``StorageBusy`` if another process has locked it, ``StorageFailed`` if its data cannot be read.
        """
        self.path = path
        #: Why the member's data do not reach the disk at the moment; empty if they do.
        self.fault = ""
        self._lock: DirectoryLock | None = None
        #: When the current disk operation began or last made progress, by which a stall is detected. None if idle.
        self._busy_since_s: float | None = None
        try:
            self.lock()
        except StorageFailed as error:
            if self._has_data():  # The error may be transient, and the ensemble may need these data.
                raise
            self.failed(error)

    @property
    def is_locked_here(self) -> bool:
        """Whether the directory is there, and this process has locked it."""
        return self._lock is not None and self._lock.is_at_path()

    def lock(self) -> None:
        """Create and lock the directory, unless this process already holds its lock. Raises ``StorageError``."""
        with wrap_os_errors(self.path):
            if self.is_locked_here:
                return
            self.close()  # Release any lock on a directory that has been removed or moved.
            temp_dir = self.path.parents[1]  # The directory for all ensembles on this node.
            temp_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            status = temp_dir.lstat()
            if status.st_uid != os.geteuid() or status.st_mode & 0o077:  # Anybody may write to Ray's directories.
                raise StorageFailed(
                    f"{temp_dir} is not private to this user. If it and all its files are yours, run `chmod 700 "
                    f"{temp_dir}`. Removing it loses the data that members keep there."
                )
            self.path.mkdir(parents=True, exist_ok=True)
            self._lock = DirectoryLock(self.path)

    def close(self) -> None:
        """Unlock the directory."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def require_capacity(self, size_bytes: int) -> None:
        """Raise ``OSError`` unless the disk has ``size_bytes`` free, plus a safety margin."""
        if shutil.disk_usage(self.path).free <= size_bytes + _SPARE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Time a disk operation, so that ``check_stall`` can detect that it hangs."""
        self._busy_since_s = time.monotonic()
        try:
            yield
        finally:
            self._busy_since_s = None

    def with_progress(self, blocks: Iterable[memoryview]) -> Iterator[memoryview]:
        """Yield the blocks of a long write, and restart the time of ``timed`` for each."""
        for block in blocks:
            self._busy_since_s = time.monotonic()
            yield block

    def check_stall(self) -> None:
        """Set ``fault`` if the operation in progress takes too long. Call it regularly."""
        since_s = self._busy_since_s
        if since_s is not None and time.monotonic() - since_s > _STALLED_S:
            self.failed(TimeoutError("the disk does not answer"))

    def failed(self, error: BaseException, path: Path | None = None) -> None:
        """Set ``fault``, and log a warning if there was none. ``path`` is the failed file, if not this directory."""
        if not self.fault:
            logger.warning("%s cannot write its files, and keeps trying: %s", self.path.name, error)
        cause = error.__cause__ or error  # A ``StorageFailed`` wraps the ``OSError``.
        reason = getattr(cause, "strerror", None) or error
        self.fault = f"{path or self.path}: {reason}"

    def _has_data(self) -> bool:
        with wrap_os_errors(self.path):
            if not os.path.isdir(self.path):
                return False
            return any(path.name != LOCK_NAME and path.stat().st_size > 0 for path in self.path.iterdir())
