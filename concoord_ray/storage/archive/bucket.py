"""Read and write the objects under one URL of an object store, through ``obstore``.

Every method blocks, and may be called from any thread. ``obstore`` is imported at the first request, because it is
optional and starts native threads.

A store occasionally leaves a request unanswered. So a request is abandoned after a short silence, and retried on
another connection, with a longer timeout. The abandoned request may still take effect, at any later time. No limit
applies to the total time of a transfer that is making progress.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.storage.disk.durable_writes import make_directory, sync, sync_directory

if TYPE_CHECKING:
    from obstore.store import ObjectStore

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
#: If one of these is set, ``obstore`` finds Amazon's credentials by itself.
_AWS_VARIABLES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_SKIP_SIGNATURE",
)
#: Matches the address of a cloud's instance metadata service, which a client asks if it has no other credentials.
_METADATA = re.compile(r"169\.254\.169\.254|metadata\.google\.internal")
#: The advice for missing credentials, by the scheme of the URL.
_LOG_IN = {
    "s3": "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use a profile: AWS_PROFILE and ~/.aws are read only if "
    "boto3 is installed",
    "gs": "Set GOOGLE_APPLICATION_CREDENTIALS",
    "az": "Set AZURE_STORAGE_ACCOUNT_KEY",
}
#: Matches a URL that may contain credentials: one with a user and a password, or with a query.
_CREDENTIALS = re.compile(r"^[^/]*:.*@|\?")
#: Finds the innermost cause in the dump of an error of the HTTP client, which has no response of the store in it.
_INNERMOST_CAUSE = re.compile(r"reqwest::Error \{\n.*\n *(?:source|error|message): (.*)", re.DOTALL)
#: Matches the dump's punctuation, and URLs, which may contain credentials.
_NOT_SHOWN = re.compile(r'[(){}",]|\w+://\S*')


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
    is_absolute_path = rest.startswith("/")  # Only a file has one; the other schemes begin with a bucket's name.
    if scheme not in _SCHEMES or not rest.strip("/") or is_absolute_path != (scheme == "file"):
        raise ConfigurationError(
            f"{setting}={url!r}: give s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or "
            f"file:///absolute/path."
        )
    return f"{scheme}://{rest.rstrip('/')}"


def _reason_of(error: Exception) -> str:
    """Return a short description of ``error`` for logs.

    Most of the store's response is left out, because it may quote the request's token or signature.
    """
    summary, _, dump = str(error).partition("Debug source:")
    text, *body = re.split(r"<\?xml|<Error", summary, maxsplit=1)
    if cause := _INNERMOST_CAUSE.search(dump):  # The summary then says only "builder error", or the like.
        text = f"{text.rstrip()}: {_NOT_SHOWN.sub('', cause[1])}"
    details = re.findall(r"<(?:Code|Message|Details)>([^<]*)", "".join(body))
    return " ".join(f"{text} {': '.join(details)}".split()).rstrip(".")


def _aws_profile() -> dict[str, Any]:
    """Return ``obstore`` options with the credentials, region and endpoint of an AWS profile, as resolved by boto3.

    ``obstore`` cannot read profiles by itself. The result is empty without boto3 or a profile, or if the environment
    has credentials, which ``obstore`` does find. Raises ValueError if the profile cannot log in.
    """
    has_profile = any(map(os.environ.get, ("AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE")))
    has_profile |= os.path.isdir(os.path.expanduser("~/.aws"))  # Unlike ``Path``, this needs no home directory.
    if not has_profile or any(map(os.environ.get, _AWS_VARIABLES)) or find_spec("boto3") is None:
        return {}
    import boto3  # noqa: PLC0415
    from obstore.auth.boto3 import Boto3CredentialProvider  # noqa: PLC0415

    try:
        session = boto3.Session(region_name=os.environ.get("AWS_REGION") or None)
        if session.get_credentials() is None:
            return {}
        # boto3 renews credentials at least 10 minutes before they expire, so they can be cached for that long.
        provider = Boto3CredentialProvider(session, ttl=timedelta(minutes=10))
        provider()  # Log in now, so that a failure is reported here.
        endpoint = session.client("s3").meta.endpoint_url
    except Exception as error:  # A profile may log in through any service or program, and each has its own errors.
        raise ValueError(f"the AWS profile cannot be used: {error}") from None
    return {"credential_provider": provider} | ({} if ".amazonaws.com" in endpoint else {"endpoint": endpoint})


class Bucket:
    """The objects under one URL. Keys are relative to it. Every failure raises ``ArchiveUnavailable``."""

    def __init__(self, url: str) -> None:
        self.url = url
        #: The directory of a ``file://`` URL, else None.
        self.directory = Path(url.removeprefix(_FILE)) if url.startswith(_FILE) else None
        #: A store for each timeout, because ``obstore`` has no timeout for a single request.
        self._stores: dict[float, ObjectStore] = {}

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
            content = iter(pieces) if is_large else b"".join(pieces)
            store.put(key, content, use_multipart=is_large, chunk_size=_PART_BYTES, max_concurrency=_PARTS_AT_ONCE)
            self._sync(key)

        self._request("write", key, put, _TIMEOUTS_S if size <= _SMALL_BYTES else _LONG_TIMEOUTS_S)

    def create(self, key: str, data: bytes) -> bool:
        """Put-if-absent: write an object unless the key exists, and return whether this call has written it.

        False does not prove that another writer has won: an abandoned attempt of this call may have created the object.
        """

        def create(store: ObjectStore) -> bool:
            from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

            try:
                store.put(key, data, mode="create")
            except AlreadyExistsError:
                return False
            self._sync(key)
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
        if not self._stores and find_spec("obstore") is None:
            raise ConfigurationError(
                f"{self.url} needs the package obstore, on every node: pip install 'concoord_ray[archive]'."
            )
        import obstore  # noqa: F401, PLC0415  # Unlike the next line, this waits for another thread's import of it.
        from obstore.exceptions import BaseError  # noqa: PLC0415

        for timeout_s in timeouts_s or _TIMEOUTS_S:
            began_s = time.monotonic()
            try:
                if self.directory is not None and verb == "write" and not self.directory.is_dir():
                    make_directory(self.directory)
                if timeout_s not in self._stores:  # ``obstore`` has no timeout per request, so each needs a client.
                    self._stores[timeout_s] = self._open(timeout_s)
                return request(self._stores[timeout_s])
            except (BaseError, OSError, ValueError) as error:
                if self._means_missing_object(error, verb):
                    raise
                reason = _reason_of(error)
            if _METADATA.search(reason):  # The client asks the cloud's metadata service only if it has no credentials.
                raise ArchiveUnavailable(
                    f"Cannot {verb} {self.url_of(key)}: there are no credentials, and the cloud has told this machine "
                    f"of no role. {_LOG_IN[self.url.partition(':')[0]]}."
                )
            if time.monotonic() - began_s < timeout_s:  # This was no timeout, so a longer timeout would not help.
                break
        else:
            reason = f"no answer in time ({reason})"
        advice = "the directory" if self.directory else "the URL, the credentials, the region and the network"
        if re.search("CA certificates|UnknownIssuer", reason):
            advice = "this machine's CA certificates: install the package ca-certificates, or set SSL_CERT_FILE"
        raise ArchiveUnavailable(f"Cannot {verb} {self.url_of(key)}: {reason}. Check {advice}.")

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
        profile = _aws_profile() if self.url.startswith("s3:") else {}
        timeout = timedelta(seconds=timeout_s)
        options: Any = {
            "connect_timeout": min(timeout, timedelta(seconds=5)),
            "read_timeout": timeout,  # The limit on silence.
            "timeout": timedelta(days=1),  # In effect, no limit on the total time.
        }
        endpoint = profile.get("endpoint") or os.environ.get("AWS_ENDPOINT_URL") or os.environ.get("AWS_ENDPOINT", "")
        if endpoint.startswith("http://"):  # ``obstore`` refuses plain HTTP by default, but the AWS tools accept it.
            options["allow_http"] = True
        # ``obstore`` retries immediate failures, such as a 503, until ``retry_timeout``. For a large write, that limit
        # is above ``timeout``, so that a part that times out is retried without restarting the whole upload.
        retry: Any = {"max_retries": 3, "retry_timeout": timeout * (1.5 if timeout_s in _LONG_TIMEOUTS_S else 1)}
        return from_url(self.url, client_options=options, retry_config=retry, **profile)

    def _sync(self, key: str) -> None:
        """Make a file durable, which ``obstore`` does not."""
        if self.directory is None:
            return
        with (self.directory / key).open("rb") as file:
            sync(file.fileno())
        for folder in Path(key).parents:
            sync_directory(self.directory / folder)
