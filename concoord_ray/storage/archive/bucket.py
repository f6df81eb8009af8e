"""Read and write the objects under one URL of an object store, through ``obstore``.

Every method blocks, and may be called from any thread. ``obstore`` is imported at the first request, because it is
optional and starts native threads.

A store occasionally leaves a request unanswered. So a request is abandoned after a short silence, and retried on
another connection, with a longer timeout. The abandoned request may still take effect, at any later time. No limit
applies to the total time of a transfer that is making progress.

Stores also throttle. A member retries by its own schedule, so its requests fail soon. A call with a deadline, such as
``init`` or ``backup``, has its requests retried until then (``retrying_until``).
"""

from __future__ import annotations

import logging
import math
import os
import random
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.inputs.paths import check_object_key, decoded_url_path
from concoord_ray.inputs.quoting import quoted
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.storage.archive.store_errors import explain
from concoord_ray.storage.disk.durable_writes import make_directory, sync, sync_directory
from concoord_ray.storage.disk.snapshot_format import blocks_of

if TYPE_CHECKING:
    from obstore.store import ObjectStore

    from concoord_ray.storage.archive.aws_settings import AwsSettings

logger = logging.getLogger(__name__)

T = TypeVar("T")

_SCHEMES = ("s3", "gs", "az", "file")
_FILE = "file://"
#: Larger objects are transferred in parts of this size, this many at once. Each part has its own timeout.
_PART_BYTES = 8 << 20
_PARTS_AT_ONCE = 4
#: For each attempt, how long the store may be silent. A download is silent only while no bytes arrive.
_TIMEOUTS_S = (2.0, 4.0, 24.0)
#: The same for a write of more than ``_SMALL_BYTES``, because the store is silent until it has all bytes of a request.
_LONG_TIMEOUTS_S = (10.0, 30.0, 120.0)
_SMALL_BYTES = 1 << 20
#: The first and the longest pause before a request is retried for a caller with a deadline.
_FIRST_PAUSE_S = 0.25
_MAX_PAUSE_S = 5.0
#: These name another endpoint for Google's or Azure's store, such as an emulator, which may speak plain HTTP.
_ENDPOINT_VARIABLES = ("GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT")
#: Matches a URL that may contain credentials: one with a user and a password, or with a query.
_CREDENTIALS = re.compile(r"^[^/]*:.*@|\?")

_deadline_s: ContextVar[float] = ContextVar("deadline_s", default=-math.inf)


@contextmanager
def retrying_until(until_s: float) -> Iterator[None]:
    """Have each ``Bucket`` that the block creates retry transient failures until this monotonic time, on any thread."""
    token = _deadline_s.set(until_s)
    try:
        yield
    finally:
        _deadline_s.reset(token)


def is_url(text: object) -> bool:
    """Return whether ``text`` is a URL, and not the path of a file."""
    return isinstance(text, str) and "://" in text


def checked_url(url: object, setting: str = "archive") -> str:
    """Return the URL without a final slash. Raises ConfigurationError unless it names a supported object store."""
    scheme, _, rest = url.partition("://") if isinstance(url, str) else ("", "", "")
    if scheme != "file" and _CREDENTIALS.search(rest):
        raise ConfigurationError(
            f"{setting}: give a URL without a password and without a query, because it appears in logs. Credentials "
            f"come from the cloud's environment variables, or from the machine's role."
        )
    if scheme == "file" and rest.startswith(("/", "~")):
        rest = decoded_url_path(rest, setting)
    is_absolute_path = rest.startswith("/")  # Only a file has one; the other schemes begin with a bucket's name.
    if scheme not in _SCHEMES or not rest.strip("/") or is_absolute_path != (scheme == "file"):
        raise ConfigurationError(
            f"{setting}={quoted(url)}: give s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or "
            f"file:///absolute/path."
        )
    if scheme != "file":
        check_object_key(f"{scheme}://{rest}", setting)
    return f"{scheme}://{rest.rstrip('/')}"


class Bucket:
    """The objects under one URL. Keys are relative to it. Every failure raises ``ArchiveUnavailable``."""

    def __init__(self, url: str) -> None:
        self.url = url
        #: The directory of a ``file://`` URL, else None.
        self.directory = Path(url.removeprefix(_FILE)) if url.startswith(_FILE) else None
        #: A store for each timeout, because ``obstore`` has no timeout for a single request.
        self._stores: dict[float, ObjectStore] = {}
        self._aws: AwsSettings | None = None
        self._until_s = _deadline_s.get()
        #: When a request last failed and was retried for the deadline's sake, by the monotonic clock.
        self.failed_at_s = -math.inf

    def url_of(self, key: str) -> str:
        """Return the URL of an object, for messages."""
        return f"{self.url}/{key}"

    def get(self, key: str) -> bytes | None:
        """Return an object's content, or None if there is no such object. Large objects are read in parallel parts."""

        def get_small(store: ObjectStore) -> bytes | int:
            """Return the content of a small object, and only the size of a large one."""
            result = store.get(key)
            return bytes(result.bytes()) if result.meta["size"] <= _PART_BYTES else result.meta["size"]

        def get_part(start: int, size: int) -> Any:
            end = min(size, start + _PART_BYTES)
            return self._request("read", key, lambda store: store.get_range(key, start=start, end=end))

        try:
            content_or_size = self._request("read", key, get_small)
            if isinstance(content_or_size, bytes):
                return content_or_size
            size = content_or_size
            with ThreadPool(_PARTS_AT_ONCE, "concoord-archive") as pool:
                return b"".join(pool.map(partial(get_part, size=size), range(0, size, _PART_BYTES)))
        except FileNotFoundError:
            return None

    def exists(self, key: str) -> bool:
        """Return whether there is such an object."""
        try:
            self._request("read", key, lambda store: store.head(key))
        except FileNotFoundError:
            return False
        return True

    def children(self, prefix: str, *, only_folders: bool = False) -> list[str]:
        """Return the sorted names of the objects and folders directly under a prefix."""
        try:
            listing = self._request("list", prefix, lambda store: store.list_with_delimiter(prefix))
        except FileNotFoundError:
            return []
        paths = list(listing["common_prefixes"])
        if not only_folders:
            paths += [entry["path"] for entry in listing["objects"]]
        return sorted(path.rpartition("/")[2] for path in paths)

    def put(self, key: str, pieces: Sequence[bytes]) -> None:
        """Write an object atomically, replacing any existing object with this key."""
        size = sum(map(len, pieces))
        is_large = size > _PART_BYTES

        def put(store: ObjectStore) -> None:
            if self.directory is not None:
                self._write_file(self.directory / key, pieces, os.replace)
                return
            # ``obstore`` applies ``max_concurrency`` only between two pieces, so none may be larger than a part.
            content = map(bytes, blocks_of(pieces)) if is_large else b"".join(pieces)
            store.put(key, content, use_multipart=is_large, chunk_size=_PART_BYTES, max_concurrency=_PARTS_AT_ONCE)

        self._request("write", key, put, _TIMEOUTS_S if size <= _SMALL_BYTES else _LONG_TIMEOUTS_S)

    def create(self, key: str, data: bytes) -> bool:
        """Put-if-absent: write an object unless the key exists, and return whether this call has written it.

        False does not prove that another writer has won: an abandoned attempt of this call may have created the object.
        """

        def create(store: ObjectStore) -> bool:
            from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

            try:
                if self.directory is None:
                    store.put(key, data, mode="create")
                else:
                    self._write_file(self.directory / key, [data], os.link)
            except (AlreadyExistsError, FileExistsError):
                return False
            return True

        # Skip the longest timeout. These writes are also the heartbeat of the cluster that writes the archive, and
        # after a long silence another cluster takes over. The writer retries with less data instead.
        return self._request("write", key, create, _TIMEOUTS_S if len(data) <= _SMALL_BYTES else _LONG_TIMEOUTS_S[:2])

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects, in any order. Objects that are already gone are no error."""
        if not keys:
            return
        try:
            timeouts_s = _TIMEOUTS_S if len(keys) == 1 else _LONG_TIMEOUTS_S
            self._request("delete", keys[0], lambda store: store.delete(list(keys)), timeouts_s)
        except FileNotFoundError:
            if len(keys) > 1:  # The request may have stopped at the object that is gone.
                for key in keys:
                    self.delete([key])

    def _request(self, verb: str, key: str, request: Callable[[ObjectStore], T], timeouts_s: Sequence[float] = ()) -> T:
        """Return the result of ``request``, retrying with longer timeouts. Its errors become ArchiveUnavailable.

        FileNotFoundError passes through, but only for a missing object or directory, and not for a missing bucket.
        """
        if not self._stores:
            self._check_packages()
        import obstore  # noqa: F401, PLC0415  # Unlike the next line, this waits for another thread's import of it.
        from obstore.exceptions import BaseError  # noqa: PLC0415

        timeout_s, *longer_s = timeouts_s or _TIMEOUTS_S
        pause_s = _FIRST_PAUSE_S
        while True:
            began_s = time.monotonic()
            try:
                if self.directory is not None and verb == "write" and not self.directory.is_dir():
                    make_directory(self.directory)
                if timeout_s not in self._stores:  # ``obstore`` has no timeout per request, so each needs a client.
                    self._stores[timeout_s] = self._open(timeout_s)
                began_s = time.monotonic()  # The timeout does not apply to logging in.
                return request(self._stores[timeout_s])
            except (BaseError, OSError, ValueError) as error:
                if self._means_missing_object(error, verb):
                    raise
                failure = explain(error, self.url.partition(":")[0], is_late=time.monotonic() - began_s >= timeout_s)
            if failure.is_timeout and longer_s:
                timeout_s = longer_s.pop(0)
                continue
            text = f"Cannot {verb} {self.url_of(key)}: {failure.text}."
            left_s = self._until_s - time.monotonic()
            if not failure.is_transient or left_s <= 0:
                raise ArchiveUnavailable(text)
            if self.failed_at_s == -math.inf:
                logger.warning("still trying, for %.0f s at most: %s", left_s, text)
            time.sleep(min(left_s, random.uniform(pause_s / 2, pause_s)))
            self.failed_at_s = time.monotonic()
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def _check_packages(self) -> None:
        for package in ("obstore", "boto3") if self.url.startswith("s3:") else ("obstore",):
            if find_spec(package) is None:
                raise ConfigurationError(
                    f"{self.url} needs the package {package}, on every node: pip install 'concoord_ray[archive]'."
                )

    def _means_missing_object(self, error: Exception, verb: str) -> bool:
        """Return whether an error says that an object or a directory is missing, and not the whole bucket."""
        if not isinstance(error, FileNotFoundError) or "NoSuchBucket" in str(error) or verb == "write":
            return False
        return verb != "list" or self.directory is not None  # A cloud lists an unused prefix as empty.

    def _open(self, timeout_s: float) -> ObjectStore:
        """Create an ``obstore`` client for this URL with the given timeout, which cannot be set per request."""
        from obstore.store import LocalStore, from_url  # noqa: PLC0415

        if self.directory is not None:
            self.directory.stat()  # This distinguishes a missing directory from an unreadable one.
            return LocalStore(self.directory, automatic_cleanup=True)  # Deleting also removes empty folders.
        timeout = timedelta(seconds=timeout_s)
        options: Any = {
            "connect_timeout": min(timeout, timedelta(seconds=5)),
            "read_timeout": timeout,  # The limit on silence.
            "timeout": timedelta(days=1),  # In effect, no limit on the total time.
        }
        settings: dict[str, Any] = {}
        if self.url.startswith("s3:"):
            from concoord_ray.storage.archive.aws_settings import find_aws_settings  # noqa: PLC0415

            self._aws = self._aws or find_aws_settings(self.url.split("/")[2])
            settings = self._aws.store
            options |= self._aws.client
        elif any(os.environ.get(variable, "").startswith("http://") for variable in _ENDPOINT_VARIABLES):
            options["allow_http"] = True
        # ``obstore`` retries immediate failures, such as a 503, until ``retry_timeout``. For a large write, that limit
        # is above ``timeout``, so that a part that times out is retried without restarting the whole upload.
        is_long = timeout_s in _LONG_TIMEOUTS_S
        retry: Any = {"max_retries": 3, "retry_timeout": timeout * (1.5 if is_long else 1)}
        if is_long and self._until_s > -math.inf:  # Likewise for a part that is throttled.
            retry["max_retries"] = 10
        return from_url(self.url, client_options=options, retry_config=retry, **settings)

    def _write_file(self, path: Path, pieces: Iterable[bytes], publish: Callable[[Path, Path], None]) -> None:
        """Write and sync a temporary file, and only then give it its name by ``publish``. ``obstore`` does not sync."""
        assert self.directory is not None
        temporary = path.with_name(f"{path.name}#{secrets.randbits(63)}")  # ``obstore`` does not list such names.
        try:
            _create_with_folders(temporary)
            with temporary.open("wb") as file:
                file.writelines(pieces)
            self._sync(temporary)
            publish(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        for folder in path.relative_to(self.directory).parents:
            self._sync(self.directory / folder)

    def _sync(self, path: Path) -> None:
        """Make the content of a file, or the names in a folder, durable."""
        if path.is_dir():
            sync_directory(path)
            return
        with path.open("rb") as file:
            sync(file.fileno())


def _create_with_folders(path: Path) -> None:
    """Create an empty file, and its folders. A concurrent deletion removes folders that are empty, so try again."""
    for _ in range(3):
        with suppress(FileNotFoundError, FileExistsError):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            return
    path.touch()
