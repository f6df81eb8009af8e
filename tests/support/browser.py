"""A headless Chromium, driven by the W3C WebDriver protocol."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.integration.waiting import until

_PATIENCE_S = 90.0
_QUIET = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--no-proxy-server", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"),
)


class Browser:
    """One window. Elements are named by CSS selectors."""

    def __init__(self, url: str) -> None:
        self._url = url

    def open(self, url: str) -> None:
        self._post("url", url=url)

    def run(self, script: str, *arguments: Any) -> Any:
        """Run the body of a JavaScript function, and return its result. A promise is awaited."""
        return self._post("execute/sync", script=script, args=arguments)

    def texts(self, selector: str) -> list[str]:
        script = "return [...document.querySelectorAll(arguments[0])].map(each => each.innerText)"
        return list(self.run(script, selector))

    def click(self, selector: str) -> None:
        self._post(f"element/{self._find(selector)}/click")

    def type(self, selector: str, text: str) -> None:
        """Replace the text of an input."""
        element = self._find(selector)
        self._post(f"element/{element}/clear")
        self._post(f"element/{element}/value", text=text)

    def screenshot(self) -> bytes:
        return base64.b64decode(_request("GET", f"{self._url}/screenshot"))

    def _find(self, selector: str) -> str:
        (element,) = self._post("element", using="css selector", value=selector).values()
        return str(element)

    def _post(self, path: str, **body: Any) -> Any:
        return _request("POST", f"{self._url}/{path}", body)


def _request(method: str, url: str, body: Any = None) -> Any:
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), method=method)
    with urllib.request.urlopen(request, timeout=_PATIENCE_S) as answer:
        return json.load(answer)["value"]


@contextlib.contextmanager
def chromium(folder: Path, *flags: str) -> Iterator[Browser]:
    """Run a browser that keeps its files in ``folder``. Skip the test if there is none."""
    binary, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if binary is None or driver is None:
        pytest.skip("needs chromium and chromedriver on PATH")
    arguments = [*_QUIET, *flags, f"--user-data-dir={folder / 'profile'}"]
    if os.geteuid() == 0:  # Chromium refuses to run as root with its sandbox.
        arguments.append("--no-sandbox")
    log = folder / "chromedriver.log"
    with log.open("w") as output:
        process = subprocess.Popen([driver, "--port=0"], stdout=output, stderr=output, start_new_session=True)
    try:
        started = until(lambda: re.search(r"successfully on port (\d+)", log.read_text()))
        sessions = f"http://127.0.0.1:{started[1]}/session"
        wanted = {"alwaysMatch": {"goog:chromeOptions": {"binary": binary, "args": arguments}}}
        url = f"{sessions}/{_request('POST', sessions, {'capabilities': wanted})['sessionId']}"
        yield Browser(url)
        _request("DELETE", url)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(_PATIENCE_S)
