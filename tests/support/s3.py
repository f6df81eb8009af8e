"""A real S3 server for tests: SeaweedFS, whose ``weed`` has to be on the PATH. ``.ci/run`` installs it."""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from concoord_ray.errors import ArchiveUnavailable
from concoord_ray.storage.archive.bucket import Bucket

_PATIENCE_S = 120.0
_SERVICES = ("master", "volume", "filer", "s3")


def _free_ports(count: int) -> list[int]:
    """Return ports below the ephemeral ones, which any connection could take while the server is down."""
    # Servers in different namespaces need different ports too, since those name their sockets in /tmp.
    first = 20_000 + secrets.randbelow(1000) * 10
    return list(itertools.islice(filter(_is_free, range(first, 32_000)), count))


def _is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


class S3Server:
    """One server with its data in a directory. It keeps its ports when it is started again."""

    url = "s3://team/state"

    def __init__(self, directory: Path, host: str = "127.0.0.1") -> None:
        self._directory, self._host = directory, host
        self._ports = _free_ports(2 * len(_SERVICES))
        self._process: subprocess.Popen[bytes] | None = None
        #: The variables that a client needs.
        self.environment = {
            "AWS_ACCESS_KEY_ID": "tester",
            "AWS_SECRET_ACCESS_KEY": "not-a-secret",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://{host}:{self._ports[2 * _SERVICES.index('s3')]}",
        }

    def start(self) -> None:
        """Start the server, and wait until it takes a write. The first write creates the bucket."""
        options = [f"-ip={self._host}", f"-ip.bind={self._host}", f"-dir={self._directory}", "-s3.port.iceberg=0"]
        options += ["-master.volumeSizeLimitMB=64", "-volume.max=20", "-master.telemetry=false"]
        for index, service in enumerate(_SERVICES):
            options += [
                f"-{service}.port={self._ports[2 * index]}",
                f"-{service}.port.grpc={self._ports[2 * index + 1]}",
            ]
        with (self._directory / "weed.log").open("ab") as log:
            self._process = subprocess.Popen(
                ["weed", "server", "-s3", *options], env={**os.environ, **self.environment}, stdout=log, stderr=log
            )
        until_s = time.monotonic() + _PATIENCE_S
        while True:
            try:
                Bucket("s3://team").put("ready", [bytes(2000)])
                return
            except ArchiveUnavailable:
                assert self._process.poll() is None, (self._directory / "weed.log").read_text()[-2000:]
                if time.monotonic() > until_s:
                    raise
                time.sleep(0.2)

    def kill(self) -> None:
        """End the server by SIGKILL."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(_PATIENCE_S)


@contextlib.contextmanager
def s3_server(directory: Path) -> Iterator[S3Server]:
    """Run a server for the length of a block, with its variables set in this process. Skips the test without one."""
    if shutil.which("weed") is None:
        pytest.skip("needs SeaweedFS: micromamba create -p DIR -c conda-forge seaweedfs, and DIR/bin on the PATH")
    server = S3Server(directory)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        try:
            server.start()
            yield server
        finally:
            server.kill()
