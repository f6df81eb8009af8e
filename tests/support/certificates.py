"""Certificates for tests of TLS, made by the openssl command."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest


def openssl(*arguments: str | Path) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("makes its certificates with openssl")
    subprocess.run(["openssl", *map(str, arguments)], check=True, capture_output=True, timeout=60)


def make_certificates(folder: Path) -> Path:
    """Create a CA in ``ca.pem``, and a certificate of it in ``cert.pem`` and ``key.pem`` that names no host."""
    new_key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    openssl("req", "-x509", *new_key, "-keyout", folder / "ca.key", "-out", folder / "ca.pem", "-days", "2",
            "-subj", "/CN=test CA", "-addext", "keyUsage=critical,keyCertSign,cRLSign")  # fmt: skip
    openssl("req", *new_key, "-keyout", folder / "key.pem", "-out", folder / "cert.csr", "-subj", "/CN=ray-internal")
    openssl("x509", "-req", "-in", folder / "cert.csr", "-CA", folder / "ca.pem", "-CAkey", folder / "ca.key",
            "-CAcreateserial", "-out", folder / "cert.pem", "-days", "2")  # fmt: skip
    return folder


def use(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    """Set Ray's variables to the files in ``folder``."""
    monkeypatch.setenv("RAY_USE_TLS", "1")
    monkeypatch.setenv("RAY_TLS_SERVER_CERT", str(folder / "cert.pem"))
    monkeypatch.setenv("RAY_TLS_SERVER_KEY", str(folder / "key.pem"))
    monkeypatch.setenv("RAY_TLS_CA_CERT", str(folder / "ca.pem"))
