"""Write files and create directories so that they survive a power failure.

A file's content is durable after its own fsync, and its name only after an fsync of its directory.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from concoord_ray.errors import StorageFailed

#: The errors by which a file system, such as SMB or FUSE, says that it lacks a kind of sync.
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.ENOSYS, errno.EINVAL)


@contextmanager
def wrap_os_errors(path: Path) -> Iterator[None]:
    """Turn an ``OSError`` into a ``StorageFailed`` that names the path."""
    try:
        yield
    except OSError as error:
        raise StorageFailed(f"{path}: {error}. Fix the disk or its permissions, then start again.") from error


def sync(descriptor: int) -> None:
    """Flush an open file to disk, and wait until that is done."""
    if sys.platform == "darwin":
        with _if_supported():  # Otherwise fall back to fsync, as SQLite does.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # fsync leaves it in the drive's cache there.
            return
    os.fsync(descriptor)


@contextmanager
def _if_supported() -> Iterator[None]:
    """Ignore the error of a sync that the file system does not have. A sync that has failed still raises."""
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise


def sync_data(descriptor: int) -> None:
    """Like ``sync``, but the modification time may not be flushed. That saves a write unless the file has grown."""
    if sys.platform == "darwin":
        sync(descriptor)
    else:
        os.fdatasync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with _if_supported():
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directory(directory: Path) -> None:
    """Create a directory and its parents, durably; no error if it exists.

    Another process may have just created a directory on the path, and not synced its name yet, or died before that. So
    the names of existing directories are synced too, up to the first directory that this user could not have created.
    """
    directory = directory.absolute()  # The parent of "." is "." again.
    if directory.is_dir() and not _could_be_new(directory):
        return
    make_directory(directory.parent)
    directory.mkdir(mode=0o700, exist_ok=True)  # Private, because the files in it will contain the ensemble's secret.
    sync_directory(directory.parent)


def _could_be_new(directory: Path) -> bool:
    """Return whether this user could have made the directory, which is never so for a mount point."""
    above = directory.parent
    return os.access(above, os.R_OK | os.W_OK) and not os.path.ismount(directory)


def open_privately(path: str | Path, flags: int) -> int:
    """Open a file, as an ``opener`` of ``open``. A new file is accessible only to this user."""
    return os.open(path, flags, 0o600)


def replace_file(path: Path, pieces: Iterable[bytes | memoryview], *, is_synced: bool = True) -> None:
    """Write a private file atomically, by renaming a temporary file. A crash may leave a partial ``path.*.tmp`` behind.

    Several processes and threads may do so at once: the last one wins. If ``is_synced`` is False, the file survives the
    death of the process, but not a power failure.
    """
    temporary = path.with_name(f"{path.name}.{os.getpid()}.{secrets.token_hex(4)}.tmp")
    try:
        with open(temporary, "wb", opener=open_privately) as file:
            for piece in pieces:
                file.write(piece)
            file.flush()
            if is_synced:
                sync(file.fileno())
        temporary.replace(path)
        if is_synced:
            sync_directory(path.parent)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
