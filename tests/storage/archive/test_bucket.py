"""A bucket behaves alike on a file system and on a real S3 server."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
import traceback
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from pathlib import Path

import pytest

from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.storage.archive import bucket as module
from concoord_ray.storage.archive.bucket import Bucket, checked_url
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import RunInfo
from tests.support.s3 import S3Server, s3_server


@pytest.fixture(autouse=True)
def _no_metadata_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(params=["file", pytest.param("s3", marks=pytest.mark.xdist_group("s3"))])
def bucket(request: pytest.FixtureRequest, tmp_path: Path) -> Bucket:
    url = f"file://{tmp_path}/not there" if request.param == "file" else request.getfixturevalue("s3").url
    return Bucket(f"{url}/{uuid.uuid4().hex}")


def test_objects_are_written_listed_read_and_deleted(bucket: Bucket) -> None:
    assert (bucket.get("a/b"), bucket.exists("a/b"), bucket.children("a")) == (None, False, [])
    bucket.put("a/b", [b"one", b"two"])
    bucket.put("a/c/d", [b""])
    assert (bucket.get("a/b"), bucket.exists("a/b"), bucket.children("a")) == (b"onetwo", True, ["b", "c"])
    bucket.delete(["a/gone", "a/b", "a/c/d"])
    assert (bucket.get("a/b"), bucket.get("a/c/d")) == (None, None)


def test_one_of_several_writers_creates_an_object(bucket: Bucket) -> None:
    with ThreadPoolExecutor(8) as pool:
        won = list(pool.map(lambda number: bucket.create("key", b"%d" % number), range(8)))
    assert won.count(True) == 1
    assert bucket.get("key") == b"%d" % won.index(True)


def test_a_large_object_goes_in_parts(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PART_BYTES", 5 << 20)
    pieces = [bytes([number]) * (4 << 20) for number in range(3)]
    bucket.put("large", pieces)
    assert bucket.get("large") == b"".join(pieces)


def test_a_file_gets_its_name_only_when_its_content_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power failure could leave an empty manifest at the end of the chain."""
    bucket, listed = Bucket(f"file://{tmp_path}"), []
    monkeypatch.setattr(module, "sync", lambda file: listed.append((os.fstat(file).st_size, bucket.children("log"))))
    assert bucket.create("log/1", b"one")
    bucket.put("log/2", [b"tw", b"o"])
    assert not bucket.create("log/1", b"other")
    assert listed == [(3, []), (3, ["1"]), (5, ["1", "2"])]
    assert sorted(os.listdir(tmp_path / "log")) == ["1", "2"]


def test_a_new_directory_is_private(tmp_path: Path) -> None:
    Bucket(f"file://{tmp_path}/archive").put("key", [b"state"])
    assert (tmp_path / "archive").stat().st_mode & 0o077 == 0


def test_a_directory_that_cannot_be_read_is_not_an_empty_archive(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ArchiveUnavailable, match=f"Cannot list file://{tmp_path}/file/default/log"):
        Chain(f"file://{tmp_path}/file", "default").last()


@pytest.mark.xdist_group("s3")
def test_a_refusal_is_not_an_empty_archive(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ArchiveUnavailable, match="NoSuchBucket"):
        Chain("s3://mistyped/state", "default").last()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(ArchiveUnavailable, match=r"Cannot list s3://team/state/default/log.*403.*credentials"):
        Chain(s3.url, "default").last()


class ExpiredToken(BaseHTTPRequestHandler):
    """Answers as S3 does when a session has expired: it quotes the token."""

    def do_GET(self) -> None:
        token = self.headers["x-amz-security-token"]
        body = f"<Error><Code>ExpiredToken</Code><Message>It has expired.</Message><Token-0>{token}</Token-0></Error>"
        self.wfile.write(f"HTTP/1.0 400 Bad Request\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


def test_an_error_has_the_stores_reason_and_no_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    token = uuid.uuid4().hex
    with HTTPServer(("127.0.0.1", 0), ExpiredToken) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
            monkeypatch.setenv(variable, token)
        threading.Thread(target=server.handle_request, daemon=True).start()
        with pytest.raises(
            ArchiveUnavailable, match=r"400 Bad Request: ExpiredToken: It has expired\. Check"
        ) as raised:
            Bucket("s3://team/state").get("key")
    assert token not in "".join(traceback.format_exception(raised.value))


def error_of_request(monkeypatch: pytest.MonkeyPatch, endpoint: str) -> str:
    """Return the error of a request that has a secret in its URL, and check that the secret is not in it."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "team")
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", endpoint)
    monkeypatch.setenv("AZURE_STORAGE_SAS_KEY", "sig=hidden")
    with pytest.raises(ArchiveUnavailable) as raised:
        Bucket("az://team/state").get("key")
    assert "hidden" not in "".join(traceback.format_exception(raised.value))
    return str(raised.value)


def test_an_error_says_why_there_was_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        address = f"127.0.0.1:{closed.getsockname()[1]}"
    assert "request: Connection refused. Check the URL" in error_of_request(monkeypatch, f"https://{address}")
    assert "builder error: BadScheme. Check the URL" in error_of_request(monkeypatch, f"ftp://{address}")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not keep their CA certificates in files")
def test_an_error_says_that_ca_certificates_are_missing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "none"))
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    error = error_of_request(monkeypatch, "https://127.0.0.1")
    assert "No CA certificates were loaded from the system. Check this machine's CA certificates" in error


class Store(ThreadingHTTPServer):
    """A small S3 that leaves chosen requests unanswered, and sends objects slowly."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), StoreRequest)
        self.objects: dict[str, bytes] = {}
        #: What becomes of the next requests: "hangs", "lands" without an answer, or "conflicts" with an earlier one.
        self.fates: list[str] = []
        self.byte_interval_s = 0.0
        self.authorizations: list[str] = []
        self.may_go_on = threading.Event()


class StoreRequest(BaseHTTPRequestHandler):
    server: Store

    def do_GET(self) -> None:
        store = self.server
        store.authorizations.append(self.headers["authorization"])
        body = self.rfile.read(int(self.headers["content-length"] or 0))
        fate = store.fates.pop(0) if store.fates else ""
        if fate == "hangs":
            store.may_go_on.wait(60)
        status, content = (200 if self.path in store.objects else 404), store.objects.get(self.path, b"")
        if self.command == "PUT":
            status, content = (412 if status == 200 and self.headers["if-none-match"] else 200), b""
            if fate == "conflicts":
                status = 409
            elif status == 200:
                store.objects[self.path] = body
        if fate == "lands":
            store.may_go_on.wait(60)
        headers = f'Content-Length: {len(content)}\r\nETag: "1"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT'
        with contextlib.suppress(ConnectionError):
            self.wfile.write(f"HTTP/1.0 {status} X\r\n{headers}\r\n\r\n".encode())
            for byte in content if self.command == "GET" else b"":
                time.sleep(store.byte_interval_s)
                self.wfile.write(bytes([byte]))

    do_PUT = do_HEAD = do_GET  # noqa: N815


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(module, "_TIMEOUTS_S", (0.05, 0.2, 30.0))
    with Store() as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "tester")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "not-a-secret")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.may_go_on.set()
        server.shutdown()


def test_a_request_that_hangs_is_made_again(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = Bucket("s3://team")
    store.fates = ["hangs"]
    bucket.put("key", [b"state"])
    store.fates = ["hangs"]
    assert bucket.get("key") == b"state"
    monkeypatch.setattr(module, "_TIMEOUTS_S", (0.05, 0.05))
    store.fates = ["hangs"] * 10
    with pytest.raises(ArchiveUnavailable, match="Cannot read s3://team/key"):
        bucket.exists("key")


def test_a_put_if_absent_without_an_answer_counts_once(store: Store) -> None:
    bucket = Bucket("s3://team")
    store.fates = ["lands"]
    assert not bucket.create("landed", b"first")
    assert bucket.get("landed") == b"first"


def test_a_claim_that_is_still_under_way_is_not_taken_for_a_lost_one(store: Store) -> None:
    store.fates = ["hangs", *["conflicts"] * 10]
    with pytest.raises(ArchiveUnavailable, match="Cannot write"):
        Chain("s3://team", "default").claim(RunInfo("run", "e", 0, "e", 1, "3.11"), None)


def test_a_download_goes_on_while_bytes_arrive(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_TIMEOUTS_S", (3.0,))
    store.objects["/team/key"], store.byte_interval_s = bytes(40), 0.1
    assert Bucket("s3://team").get("key") == bytes(40)


@pytest.mark.parametrize("url", ["s3://key:hid/den@team/x", "az://team/x?sig=hidden", "https://host/x?sig=hidden"])
def test_a_url_with_credentials_is_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(ConfigurationError, match="without a password") as raised:
        checked_url(url)
    assert "hid" not in str(raised.value)


@pytest.mark.parametrize("package", ["obstore", "boto3"])
def test_without_a_package_the_error_names_the_extra(package: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "find_spec", lambda name: None if name == package else name)
    with pytest.raises(ConfigurationError, match=rf"{package}, on every node: pip install 'concoord_ray\[archive\]'"):
        Bucket("s3://team/state").get("key")


@pytest.mark.parametrize("url", ["/a/path", "file://relative", "s3://", "s3:///key", "https://host/key", Path("/a"), 1])
def test_other_urls_are_refused(url: object) -> None:
    with pytest.raises(ConfigurationError, match="give s3://bucket/prefix"):
        checked_url(url)


@pytest.mark.parametrize("url", ["s3://team/x", "gs://team", "az://team/x/y", "file:///a"])
def test_a_final_slash_does_not_matter(url: str) -> None:
    assert checked_url(f"{url}/") == checked_url(url) == url


#: Makes a second request while the first is importing ``obstore``, just before that has defined its functions.
TWO_FIRST_REQUESTS = """
import builtins, sys
from concurrent.futures import ThreadPoolExecutor, wait
from concoord_ray.storage.archive.bucket import Bucket

bucket, real_import, second = Bucket(sys.argv[1]), builtins.__import__, []

def pausing(name, globals=None, locals=None, fromlist=(), level=0):
    if (name, fromlist) == ("_obstore", ("*",)):
        second.append(ThreadPoolExecutor().submit(bucket.exists, "b"))
        wait(second, timeout=0.2)
    return real_import(name, globals, locals, fromlist, level)

builtins.__import__ = pausing
assert (bucket.exists("a"), second[0].result()) == (False, False)
"""


def test_a_request_waits_for_another_thread_that_is_importing_obstore(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", TWO_FIRST_REQUESTS, f"file://{tmp_path}"], check=True, timeout=60)
