"""A bucket behaves alike on a file system and on a real S3 server."""

from __future__ import annotations

import threading
import traceback
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from concoord_ray.archive import bucket as module
from concoord_ray.archive.bucket import Bucket, checked_url
from concoord_ray.archive.chain import Chain
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from tests.support.s3 import S3Server, s3_server


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(params=["file", pytest.param("s3", marks=[pytest.mark.slow, pytest.mark.xdist_group("s3")])])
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


def test_a_new_directory_is_private(tmp_path: Path) -> None:
    Bucket(f"file://{tmp_path}/archive").put("key", [b"state"])
    assert (tmp_path / "archive").stat().st_mode & 0o077 == 0


def test_a_directory_that_cannot_be_read_is_not_an_empty_archive(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ArchiveUnavailable, match=f"Cannot list file://{tmp_path}/file/default/log"):
        Chain(f"file://{tmp_path}/file", "default").last()


@pytest.mark.slow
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


@pytest.mark.parametrize("url", ["s3://key:hid/den@team/x", "az://team/x?sig=hidden", "https://host/x?sig=hidden"])
def test_a_url_with_credentials_is_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(ConfigurationError, match="without a password") as raised:
        checked_url(url)
    assert "hid" not in str(raised.value)


def test_without_obstore_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "find_spec", lambda _: None)
    with pytest.raises(ConfigurationError, match=r"pip install 'concoord_ray\[archive\]'"):
        Bucket("s3://team/state").get("key")


@pytest.mark.parametrize("url", ["/a/path", "file://relative", "s3://", "s3:///key", "https://host/key", Path("/a"), 1])
def test_other_urls_are_refused(url: object) -> None:
    with pytest.raises(ConfigurationError, match="give s3://bucket/prefix"):
        checked_url(url)


@pytest.mark.parametrize("url", ["s3://team/x", "gs://team", "az://team/x/y", "file:///a"])
def test_a_final_slash_does_not_matter(url: str) -> None:
    assert checked_url(f"{url}/") == checked_url(url) == url
