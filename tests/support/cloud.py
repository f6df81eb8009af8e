"""A mock cloud on loopback: enough of S3 and of GCS's XML API, and the services that hand out credentials."""

from __future__ import annotations

import contextlib
import json
import os
import re
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import pytest


class Cloud(ThreadingHTTPServer):
    """The server. It has one bucket, with any name."""

    request_queue_size = 128

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.parts: dict[int, bytes] = {}
        #: The key id and the region of each signed request.
        self.signatures: list[tuple[str, str]] = []
        #: Called with each request's method and target. It may block, and may return a status to answer with.
        self.intercept: Callable[[str, str], int | None] = lambda *_: None
        #: GCS and R2 refuse more than one write a second to a name.
        self.write_interval_s = 0.0
        self.written_at_s: dict[str, float] = {}
        self.lock = threading.Lock()

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore the connections that a client has abandoned."""


class _Request(BaseHTTPRequestHandler):
    server: Cloud
    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        data = self.rfile.read(int(self.headers["content-length"] or 0))
        if status := self.server.intercept(self.command, self.path):
            return self._send(status)
        url = urlsplit(self.path)
        if url.path.startswith(("/latest/", "/container", "/computeMetadata/", "/metadata/")):
            return self._send(200, _credentials_at(url.path))
        self.server.signatures += re.findall(r"Credential=([^/]*)/\d+/([^/]*)", self.headers["authorization"] or "")
        query = {name: values[0] for name, values in parse_qs(url.query, keep_blank_values=True).items()}
        with self.server.lock:
            answer = self._answer(unquote(url.path).lstrip("/").partition("/")[2], query, data)
        return self._send(*answer)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _answer(self, key: str, query: dict[str, str], data: bytes) -> tuple[int, bytes | str]:
        objects = self.server.objects
        if "uploads" in query or "uploadId" in query:
            return 200, self._multipart(key, query, data)
        if "list-type" in query:
            return 200, self._listing(query.get("prefix", ""))
        if "delete" in query:
            keys = re.findall(r"<Key>(.*?)</Key>", data.decode())
            self.server.objects = {name: content for name, content in objects.items() if name not in keys}
            return 200, f"<DeleteResult>{''.join(f'<Deleted><Key>{k}</Key></Deleted>' for k in keys)}</DeleteResult>"
        if self.command == "PUT":
            return self._put(key, data), ""
        if key not in objects:
            return 404, "<Error><Code>NoSuchKey</Code></Error>"
        return 200, objects.pop(key)[:0] if self.command == "DELETE" else objects[key]

    def _put(self, key: str, data: bytes) -> int:
        cloud = self.server
        if key in cloud.written_at_s and time.monotonic() < cloud.written_at_s[key] + cloud.write_interval_s:
            return 429
        if key in cloud.objects and (self.headers["if-none-match"] or self.headers["x-goog-if-generation-match"]):
            return 412
        cloud.objects[key], cloud.written_at_s[key] = data, time.monotonic()
        return 200

    def _multipart(self, key: str, query: dict[str, str], data: bytes) -> str:
        parts = self.server.parts
        if "uploads" in query:
            parts.clear()
            return "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
        if "partNumber" in query:
            parts[int(query["partNumber"])] = data
        elif self.command == "POST":
            self.server.objects[key] = b"".join(parts[number] for number in sorted(parts))
        return '<CompleteMultipartUploadResult><ETag>"1"</ETag></CompleteMultipartUploadResult>'

    def _listing(self, prefix: str) -> str:
        below = [key.removeprefix(prefix) for key in self.server.objects if key.startswith(prefix)]
        folders = {name.partition("/")[0] for name in below if "/" in name}
        details = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        entries = [f"<Contents><Key>{prefix}{name}</Key>{details}</Contents>" for name in below if "/" not in name]
        entries += [f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>" for name in folders]
        return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>"

    def _send(self, status: int, body: bytes | str = b"") -> None:
        body = body.encode() if isinstance(body, str) else body
        headers = f'Content-Length: {len(body)}\r\nETag: "1"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT'
        head = f"HTTP/1.1 {status} X\r\n{headers}\r\n\r\n".encode()
        self.wfile.write(head if self.command == "HEAD" else head + body)


def _credentials_at(path: str) -> str:
    if path.startswith(("/computeMetadata/", "/metadata/")):
        expires_on = str(int(time.time()) + 3600)
        return json.dumps({"access_token": "x", "expires_in": 3600, "expires_on": expires_on})
    if not path.endswith(("/role", "/container")):
        return "role"
    key_id = "container" if path == "/container" else "instance"
    keys = {"AccessKeyId": key_id, "SecretAccessKey": "x", "Token": "x", "Expiration": "2099-01-01T00:00:00Z"}
    return json.dumps(keys)


@contextlib.contextmanager
def mock_cloud(home: Path, tls: ssl.SSLContext | None = None) -> Iterator[Cloud]:
    """Run the server for the length of a block, in which this process has no cloud settings that point elsewhere."""
    with Cloud(tls) as cloud, pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_", "AZURE_"))]:
            patch.delenv(name)
        address = cloud.url.partition("://")[2]
        variables = {
            "HOME": str(home),
            "NO_PROXY": "127.0.0.1",
            "AWS_ACCESS_KEY_ID": "tester",
            "AWS_SECRET_ACCESS_KEY": "not-a-secret",
            "AWS_ENDPOINT_URL": cloud.url,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": cloud.url,
            "AWS_METADATA_ENDPOINT": cloud.url,
            "GOOGLE_BASE_URL": cloud.url,
            "GCE_METADATA_HOST": address,
            "GCE_METADATA_ROOT": address,
            "GCE_METADATA_IP": address,
            "AZURE_STORAGE_ACCOUNT_NAME": "account",
            "AZURE_STORAGE_ENDPOINT": cloud.url,
            "AZURE_MSI_ENDPOINT": f"{cloud.url}/metadata/identity/oauth2/token",
        }
        for name, value in variables.items():
            patch.setenv(name, value)
        threading.Thread(target=cloud.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield cloud
        finally:
            cloud.shutdown()
