"""Read and write the objects under one URL of an object store, through ``obstore``.

Every method blocks, and may be called from any thread. ``obstore`` is imported at the first request, because it is
optional and starts native threads.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from concoord_ray.disk.files import make_directory, sync, sync_directory
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError

if TYPE_CHECKING:
    from obstore.store import ObjectStore

_SCHEMES = ("s3", "gs", "az", "file")
_FILE = "file://"
#: Larger objects are transferred in parts of this size, so that each request ends within its timeout.
_PART_BYTES = 16 << 20
#: Few retries, so that a failure is soon reported. The callers try again.
_RETRY: Any = {"max_retries": 3, "retry_timeout": timedelta(seconds=10)}
#: Matches a URL that may contain credentials: one with a user and a password, or with a query.
_CREDENTIALS = re.compile(r"^[^/]*:.*@|\?")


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
    if scheme not in _SCHEMES or not rest.strip("/") or rest.startswith("/") != (scheme == "file"):
        raise ConfigurationError(
            f"{setting}={url!r}: give s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or "
            f"file:///absolute/path."
        )
    return f"{scheme}://{rest.rstrip('/')}"


def _reason_of(error: Exception) -> str:
    """Return a short description of ``error`` for logs.

    Most of the store's response is left out, because it may quote the request's token or signature.
    """
    text, *body = re.split(r"<\?xml|<Error", str(error).partition("Debug source:")[0], maxsplit=1)
    told = re.findall(r"<(?:Code|Message|Details)>([^<]*)", "".join(body))
    return " ".join(f"{text} {': '.join(told)}".split()).rstrip(".")


class Bucket:
    """The objects under one URL. Keys are relative to it. Every failure raises ``ArchiveUnavailable``."""

    def __init__(self, url: str) -> None:
        self.url = url
        #: The directory of a ``file://`` URL, else None.
        self.directory = Path(url.removeprefix(_FILE)) if url.startswith(_FILE) else None
        self._store: ObjectStore | None = None

    def url_of(self, key: str) -> str:
        """Return the URL of an object, for messages."""
        return f"{self.url}/{key}"

    def get(self, key: str) -> bytes | None:
        """Return an object's content, or None if there is no such object."""
        try:
            with self._request("read", key) as store:
                result = store.get(key)
                size = result.meta["size"]
                if size <= _PART_BYTES:
                    return bytes(result.bytes())
                starts = range(0, size, _PART_BYTES)
                return b"".join(store.get_range(key, start=each, end=min(size, each + _PART_BYTES)) for each in starts)
        except FileNotFoundError:
            return None

    def exists(self, key: str) -> bool:
        """Return whether there is such an object."""
        try:
            with self._request("read", key) as store:
                store.head(key)
        except FileNotFoundError:
            return False
        return True

    def children(self, prefix: str, *, only_folders: bool = False) -> list[str]:
        """Return the sorted names of the objects and folders directly under a prefix."""
        try:
            with self._request("list", prefix) as store:
                found = store.list_with_delimiter(prefix)
        except FileNotFoundError:
            return []
        paths = (*found["common_prefixes"], *(each["path"] for each in found["objects"] if not only_folders))
        return sorted(path.rpartition("/")[2] for path in paths)

    def put(self, key: str, pieces: Sequence[bytes]) -> None:
        """Write an object atomically, replacing any existing object with this key."""
        is_large = sum(map(len, pieces)) > _PART_BYTES
        with self._request("write", key) as store:
            content = iter(pieces) if is_large else b"".join(pieces)
            store.put(key, content, use_multipart=is_large, chunk_size=_PART_BYTES, max_concurrency=4)
            self._sync(key)

    def create(self, key: str, data: bytes) -> bool:
        """Write an object unless there is one of that name, and return whether this call has written it.

        The result may be False if a first attempt succeeded and its answer was lost.
        """
        with self._request("write", key) as store:
            from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

            try:
                store.put(key, data, mode="create")
            except AlreadyExistsError:
                return False
            self._sync(key)
        return True

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects, in any order. Those that are gone already are no error."""
        if not keys:
            return
        try:
            with self._request("delete", keys[0]) as store:
                store.delete(list(keys))
        except FileNotFoundError:
            for key in keys if len(keys) > 1 else ():
                self.delete([key])

    @contextmanager
    def _request(self, verb: str, key: str) -> Iterator[ObjectStore]:
        """Yield the store for one request, and turn the request's errors into ArchiveUnavailable.

        FileNotFoundError passes through, but only for a missing object or directory.
        """
        if self._store is None and find_spec("obstore") is None:
            raise ConfigurationError(
                f"{self.url} needs the package obstore, on every node: pip install 'concoord_ray[archive]'."
            )
        from obstore.exceptions import BaseError  # noqa: PLC0415

        try:
            if self.directory is not None and verb == "write" and not self.directory.is_dir():
                make_directory(self.directory)
            if self._store is None:
                self._store = self._open()
            yield self._store
        except (BaseError, OSError, ValueError) as error:
            may_lack = verb != "write" and (verb != "list" or self.directory is not None)
            if isinstance(error, FileNotFoundError) and may_lack and "NoSuchBucket" not in str(error):
                raise
            advice = "the directory" if self.directory else "the URL, the credentials, the region and the network"
            raise ArchiveUnavailable(
                f"Cannot {verb} {self.url_of(key)}: {_reason_of(error)}. Check {advice}."
            ) from None

    def _open(self) -> ObjectStore:
        from obstore.store import LocalStore, from_url  # noqa: PLC0415

        if self.directory is not None:
            self.directory.stat()  # This tells a missing directory from one that cannot be read.
            return LocalStore(self.directory, automatic_cleanup=True)
        endpoint = os.environ.get("AWS_ENDPOINT_URL") or os.environ.get("AWS_ENDPOINT", "")
        options: Any = {"allow_http": True} if endpoint.startswith("http://") else None  # As the AWS tools do.
        return from_url(self.url, client_options=options, retry_config=_RETRY)

    def _sync(self, key: str) -> None:
        """Make a file durable, which ``obstore`` does not."""
        if self.directory is None:
            return
        with (self.directory / key).open("rb") as file:
            sync(file.fileno())
        for folder in Path(key).parents:
            sync_directory(self.directory / folder)
