"""Faults of the storage under test: damaged files, power failures, and writes and syncs that fail.

**Damage.** A disk writes sectors, each as a whole, in any order until the next sync. So of two states with no sync in
between, a power failure may leave any mixture of sectors; and in a sector that was being written, anything. One kind of
damage is left out, since nothing inside of a directory could show it: that **all** of it is as it was some time ago. An
old watermark is therefore put back by itself or not at all, since with a shorter log it says that the log is as it
should be; and every old copy is of the present life of the data, except in ``from_another_life``.

**Errors.** Within ``watching``, every write and sync of the storage passes through here. It can fail, and what a power
failure would leave at that moment is recorded.
"""

from __future__ import annotations

import errno
import os
import random
import re
import resource
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from concoord_ray.storage.disk import acceptor_storage, vote_log
from concoord_ray.storage.disk.data_directories import LOCK_NAME
from concoord_ray.storage.disk.vote_log import SEGMENT_PREFIX, write_at
from concoord_ray.storage.disk.watermark import WATERMARK_FILE as WATERMARK

#: More steps than opening a storage takes.
OPENING_STEPS = 30

#: The content of every file, by name.
Image = dict[str, bytes]

_SECTOR_BYTES = 512
#: The sizes of the parts that damage strikes. The files of a simulation are small.
_PAGES_BYTES = (64, 512)
#: The first frame of a head has about this size.
_START_BYTES = 40


def segments_of(image: Image) -> list[str]:
    """Return the names of the segments, the oldest first."""
    return sorted(name for name in image if name.startswith(SEGMENT_PREFIX) and "." not in name)


def read_image(directory: Path) -> Image:
    """Return the contents of a directory; empty if there is none."""
    return {file.name: file.read_bytes() for file in sorted(directory.iterdir())} if directory.exists() else {}


def write_image(directory: Path, image: Image) -> None:
    """Replace the contents of a directory."""
    shutil.rmtree(directory, ignore_errors=True)
    if image:
        directory.mkdir(parents=True)
    for name, content in image.items():
        (directory / name).write_bytes(content)


def torn_log(before: bytes, after: bytes, rng: random.Random) -> bytes:
    """Return a file after a power failure during the write that turns ``before`` into ``after``."""
    both = enumerate(zip(before, after, strict=False))
    first = next((at for at, (old, new) in both if old != new), min(len(before), len(after)))
    if first == len(after):
        return rng.choice((before, after))
    end = rng.randint(first, len(after))
    how = rng.choice(("cut", "mixed", "flipped", "zeroed"))
    if how == "cut":
        return after[:end] + before[end:]
    if how == "mixed":
        return mixed(before, after, rng)
    if how == "flipped":
        return flipped(after, rng, first)
    return after[:end] + bytes(len(after) - end)


def mixed(before: bytes, after: bytes, rng: random.Random) -> bytes:
    """Mix the sectors of two versions of a file."""
    size = rng.choice((len(before), len(after)))
    share = rng.choice((0.1, 0.5, 0.9))
    before, after = before.ljust(size, b"\0"), after.ljust(size, b"\0")
    sectors = range(0, size, _SECTOR_BYTES)
    return b"".join((after if rng.random() < share else before)[at : at + _SECTOR_BYTES] for at in sectors)[:size]


def flipped(content: bytes, rng: random.Random, first: int = 0) -> bytes:
    """Flip a few bits, from byte ``first`` on."""
    spoilt = bytearray(content)
    for _ in range(rng.choice((1, 1, 1, 2, 8))):
        spoilt[first + int(rng.random() * (len(content) - first))] ^= 1 << rng.randrange(8)
    return bytes(spoilt)


def damaged(image: Image, old: Sequence[Image], rng: random.Random) -> tuple[Image, str]:
    """Damage a directory. Return its contents, and a description of the damage."""
    image, stories = dict(image), []
    if old and rng.random() < 0.03:
        image[WATERMARK] = rng.choice(old)[WATERMARK]
        return image, "an old watermark"
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        # The lock file's content has no effect. Its size depends on the process id, and must not change the trace.
        name = rng.choice(segments_of(image) * 3 + [WATERMARK, LOCK_NAME])
        how = rng.choice(_WAYS)
        content = how(image.get(name, b""), name, old, rng)
        if content is None:
            image.pop(name, None)
        else:
            image[name] = content
        stories.append(f"{name} {how.__name__.strip('_')}")
        if not image:
            break
    return image, ", ".join(stories)


def from_another_life(image: Image, past: Image) -> Image:
    """Return a directory whose segments were replaced by copies from an earlier life of the data."""
    kept = {name: content for name, content in image.items() if name not in segments_of(image)}
    return kept | {name: past[name] for name in segments_of(past)}


def _flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return flipped(content, rng) if content else b"\0"


def _header_flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return flipped(content[:_START_BYTES], rng) + content[_START_BYTES:] if content else b"\0"


def _cut(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return content[: int(rng.random() * len(content))]


def _gone(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> None:
    return None


def _grown(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return content + rng.randbytes(rng.choice((1, 100, *_PAGES_BYTES, 10_000)))


def _page_zeroed(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    page = _some_page(content, rng)
    return content[: page.start] + bytes(len(content[page])) + content[page.stop :]


def _write_lost(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Undo the change of one page, if any has changed."""
    size, before = rng.choice(_PAGES_BYTES), _before(content, name, old, rng)
    pages = [slice(at, at + size) for at in range(0, min(len(before), len(content)), size)]
    changed = [page for page in pages if before[page] != content[page]]
    if not changed:
        return content
    page = rng.choice(changed)
    return content[: page.start] + before[page] + content[page.stop :]


def _value_flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Change an accepted value, and nothing around it."""
    places = [match.start() for match in re.finditer(rb"replica\d#", content)]
    if not places:
        return content
    at = rng.choice(places)
    return content[:at] + flipped(content[at : at + 20], rng) + content[at + 20 :]


def _some_page(content: bytes, rng: random.Random) -> slice:
    size = rng.choice(_PAGES_BYTES)
    at = int(rng.random() * len(content)) // size * size
    return slice(at, at + size)


def _old(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return _before(content, name, old, rng)


def _before(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Return an earlier, different version of the file, if one is known."""
    others = [image[name] for image in old if name != WATERMARK and image.get(name, content) != content]
    return rng.choice(others) if others else content


_WAYS: tuple[Callable[[bytes, str, Sequence[Image], random.Random], bytes | None], ...] = (
    _flipped, _header_flipped, _value_flipped, _cut, _gone, _grown, _page_zeroed, _write_lost,
    _write_lost, _old,
)  # fmt: skip


class Moment(NamedTuple):
    """A directory at one moment, and what is durable of it."""

    files: Image
    #: What each of these files had at its last sync.
    synced: Image
    #: The files that the directory had at its own last sync.
    listed: Image

    def after_power_failure(self, rng: random.Random) -> Image:
        """Return what may be left. The watermark is never torn, and ``real_disk`` takes it back."""
        left = dict(self.files)
        for name in segments_of(self.files):
            left[name] = torn_log(self.synced[name], self.files[name], rng)
            if name not in self.listed and rng.random() < 0.5:
                del left[name]
        for name in segments_of(self.listed):
            if name not in self.files and rng.random() < 0.5:
                left[name] = self.listed[name]
        return left


class Steps:
    """The writes and syncs of a storage. The one with the number ``failing`` fails, counted from 1."""

    def __init__(self, directory: Path, failing: int = 0, kinds: tuple[str, ...] = ("write", "sync")) -> None:
        #: The moment before each step.
        self.moments: list[Moment] = []
        self.has_failed = False
        self._directory = directory
        self._steps_left = failing
        self._kinds = kinds
        self._listed = read_image(directory)
        #: By inode, since a file keeps what was synced when it is renamed.
        self._synced = {self._inode(name): content for name, content in self._listed.items()}

    def now(self) -> Moment:
        """Return the present moment."""
        files = read_image(self._directory)
        return Moment(files, {name: self._synced.get(self._inode(name), b"") for name in files}, self._listed)

    def write(self, descriptor: int, offset: int, pieces: Iterable[bytes | memoryview]) -> int:
        """Write, or write a part and fail."""
        data = b"".join(pieces)
        if self._fails("write"):
            write_at(descriptor, offset, [data[: len(data) // 2]])
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write_at(descriptor, offset, [data])

    def sync(self, descriptor: int) -> None:
        """Count a file, or the names in the directory, as durable; or fail."""
        if self._fails("sync"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        inode = os.fstat(descriptor).st_ino
        files = self.moments[-1].files
        if self._directory.exists() and inode == self._directory.stat().st_ino:
            self._listed = files
        for name, content in files.items():
            if self._inode(name) == inode:
                self._synced[inode] = content

    def _fails(self, kind: str) -> bool:
        self.moments.append(self.now())
        if kind not in self._kinds:
            return False
        self._steps_left -= 1
        self.has_failed |= self._steps_left == 0
        return self._steps_left == 0

    def _inode(self, name: str) -> int:
        return (self._directory / name).stat().st_ino


@contextmanager
def watching(steps: Steps) -> Iterator[Steps]:
    """Let all storage take its steps through ``steps`` within the block."""
    with (
        patch.object(vote_log, "write_at", steps.write),
        patch.object(vote_log, "sync_data", lambda descriptor: os.fsync(descriptor)),  # noqa: PLW0108  # The next.
        patch.object(os, "fsync", steps.sync),
    ):
        yield steps


class Scale(NamedTuple):
    """Sizes of a storage's units: with small ones, a short run covers as much as a long one."""

    growth_bytes: int
    copied_bytes: int
    zeros_bytes: int

    @classmethod
    def draw(cls, rng: random.Random) -> Scale:
        """Return random sizes."""
        return cls(rng.choice((0, 0, 2000)), rng.choice((0, 0, 300, 1 << 20)), rng.choice((1, 700)))

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the sizes to all storage within the block."""
        with (
            patch.multiple(vote_log, _COPIED_BYTES=self.copied_bytes, _ZEROS_BYTES=self.zeros_bytes),
            patch.object(acceptor_storage, "_GROWTH_BYTES", self.growth_bytes),
        ):
            yield


class CommitFailure(Enum):
    """The causes of a failed commit. The values are in the trace."""

    FULL = "the disk is full"
    #: By the kernel's own limit, in the middle of a write.
    TOO_LARGE = "the file may not grow"
    SYNC = "the sync fails"


@contextmanager
def appending_with(failure: CommitFailure, directory: Path, rng: random.Random) -> Iterator[Steps]:
    """Apply a fault to the appends of an open storage. It does not strike every time."""
    if failure is CommitFailure.TOO_LARGE:
        steps = Steps(directory)
        image = read_image(directory)
        limit_bytes = len(image[segments_of(image)[-1]].rstrip(b"\0")) + rng.randrange(200)
        with watching(steps), _files_of_at_most(limit_bytes):
            yield steps
    else:
        kind = "write" if failure is CommitFailure.FULL else "sync"
        with watching(Steps(directory, rng.choice((1, 1, 1, 2, 3)), (kind,))) as steps:
            yield steps


@contextmanager
def _files_of_at_most(size_bytes: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
