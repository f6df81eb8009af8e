"""``concoord web``: show live on a web page what ``concoord status``, ``ps`` and ``inspect`` print.

The server is read-only. It serves one page without external assets, and the page's data as JSON at ``/state``. All
viewers share the same queries to the ensemble. While nobody views the page, the ensemble is not queried.
``/objects`` returns one page of the list of all objects, and ``/object`` the details of one object.

Every request needs the token that the command prints in its URL. The page repeats it in the query of its own requests.
A cookie would be sent to the servers of other users too, since browsers do not separate cookies by port.

Only ``/object`` contains values, which may be secret. Another site in the same browser cannot read them: no response
allows other origins, and a site that points its domain at this server (DNS rebinding) is detected by its Host header.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import hashlib
import ipaddress
import json
import logging
import os
import re
import secrets
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

import msgspec
from typing_extensions import override

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.ensembles.health import EnsembleStatus
from concoord_ray.api.names import or_default
from concoord_ray.api.operations import inspection
from concoord_ray.cli.options import add_ensemble, add_limit, existing_plan
from concoord_ray.cli.status import status_as_plain
from concoord_ray.cli.web_objects import ObjectBrowser
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster.records.gcs import LoggedEvent, find_events

_PAGE = Path(__file__).with_name("web.html").read_text(encoding="utf-8")
_SCRIPT = _PAGE.partition("<script>")[2].partition("</script>")[0]
_SCRIPT_HASH = base64.b64encode(hashlib.sha256(_SCRIPT.encode()).digest()).decode()
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        f"default-src 'none'; script-src 'sha256-{_SCRIPT_HASH}'; style-src 'unsafe-inline'; connect-src 'self'; "
        f"img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
#: The environment variable for a token that stays the same, as for a bookmark or a script.
_TOKEN_VARIABLE = "CONCOORD_WEB_TOKEN"
_NO_TOKEN = b"The token is missing or outdated. Open the whole URL that 'concoord web' has printed.\n"
#: The pause between two queries to the ensemble.
_PAUSE_S = 1.0
#: Timeout of a browser's request.
_REQUEST_S = 20.0
#: Each connection has a thread. Beyond this number the oldest connection is closed, and its browser reconnects.
_MAX_CONNECTIONS = 64


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = subparsers.add_parser(
        "web",
        parents=[anywhere],
        help="serve a page that shows an ensemble live",
        description="Serve a page that shows live what 'concoord status', 'ps' and 'inspect' do, until Ctrl-C. "
        f"Nothing can be changed there. The printed URL has a token, which is random, or else ${_TOKEN_VARIABLE}.",
    )
    add_ensemble(parser, or_default())
    parser.add_argument(
        "-a", "--listen", default="127.0.0.1", metavar="ADDRESS", help="default: %(default)s, for this machine alone"
    )
    parser.add_argument("-p", "--port", type=int, default=14080, metavar="PORT", help="default: %(default)s")
    parser.add_argument(
        "--show-values", action="store_true", help="show the state of objects also at an address that others can reach"
    )
    add_limit(parser)
    parser.set_defaults(run=run)


def run(options: argparse.Namespace) -> int:
    """Serve the page until Ctrl-C."""
    connect(options.address)
    existing_plan(options.name)  # Raises if the ensemble does not exist.
    logging.getLogger("concoord_ray").setLevel(logging.ERROR)  # The page itself shows members that do not answer.
    status = partial(ensemble.status, options.name)
    lock_table = partial(_lock_table, options.name, options.limit)
    objects = ObjectBrowser(options.name, options.limit)
    state = PageData(options.name, status, lock_table, partial(find_events, options.name), objects.overview)
    with Server(options.listen, options.port, state, objects, show_values=options.show_values) as server:
        print(f"Ensemble {options.name!r} is shown at {server.url} until Ctrl-C.", flush=True)
        if not server.is_local:  # It listens on an address that other machines can reach.
            names = "the names of objects, hosts and processes"
            readable = f"{names}, and the state of objects" if options.show_values else names
            print(f"The page is not encrypted: whoever sees its traffic can read {readable}.", file=sys.stderr)
        server.serve_forever()
    return 0


def _lock_table(name: str, limit: int) -> Any:
    return msgspec.to_builtins(inspection.ps(ensemble=name, limit=limit))


class Poller:
    """Calls ``fetch`` repeatedly on a dedicated thread, but only while ``latest`` keeps being called."""

    def __init__(self, fetch: Callable[[], Any]) -> None:
        self._fetch = fetch
        self._is_wanted = threading.Event()
        #: The last result and its time, None before the first.
        self._seen: tuple[Any, float] | None = None
        self._error = ""
        threading.Thread(target=self._run, name="concoord-poller", daemon=True).start()

    def latest(self) -> dict[str, Any]:
        """Return the last result, its age in seconds, and the error if the latest attempt failed."""
        self._is_wanted.set()
        seen, at_s = self._seen or (None, time.monotonic())
        return {"seen": seen, "age_s": time.monotonic() - at_s, "error": self._error}

    def _run(self) -> None:
        while self._is_wanted.wait():
            self._is_wanted.clear()
            try:
                self._seen = self._fetch(), time.monotonic()
                self._error = ""
            except Exception as error:  # The page shows the error, and the next attempt may succeed.
                self._error = str(error) or type(error).__name__
            time.sleep(_PAUSE_S)


class PageData:
    """The data that the web page shows: the ensemble's status and events, the objects' figures, holders and waiters.

    Holders and waiters are queried separately from the status, since only a leader can report them.
    """

    def __init__(
        self,
        name: str,
        status: Callable[[], EnsembleStatus],
        lock_table: Callable[[], Any],
        events: Callable[[], Sequence[LoggedEvent]],
        overview: Callable[[], Any],
    ) -> None:
        self.name = name
        self._status = Poller(lambda: status_as_plain(status()) | {"events": msgspec.to_builtins(events())})
        self._lock_table = Poller(lock_table)
        self._overview = Poller(overview)

    def as_json(self) -> bytes:
        """Return the data as JSON."""
        parts = {"status": self._status, "uses": self._lock_table, "overview": self._overview}
        return json.dumps({"name": self.name} | {key: part.latest() for key, part in parts.items()}).encode()


class Server(ThreadingHTTPServer):
    """The HTTP server of ``concoord web``. It serves the web page at ``/``, and the page's data as JSON."""

    daemon_threads = True
    request_queue_size = _MAX_CONNECTIONS

    def __init__(
        self, address: str, port: int, state: PageData, objects: ObjectBrowser, *, show_values: bool = False
    ) -> None:
        """Start listening. Raises ConfigurationError if the address is not an IP address, or cannot be bound."""
        self.state = state  # The source of ``/state``.
        self.objects = objects  # The source of ``/objects`` and ``/object``.
        self.token = os.environ.get(_TOKEN_VARIABLE, "").strip() or secrets.token_hex(24)
        self._show_values = show_values  # Whether to show objects' state even if other machines can connect.
        self._connections: list[socket.socket] = []  # The open connections; the oldest is closed if there are too many.
        try:
            self.is_local = address == "localhost" or ipaddress.ip_address(address).is_loopback
        except ValueError:
            raise ConfigurationError(f"-a {address}: give an IP address, 127.0.0.1 for this machine alone.") from None
        self.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            super().__init__((address, port), PageHandler)
        except (OSError, OverflowError) as error:  # OverflowError: the port is out of range.
            text = f"Cannot listen at {address}, port {port}: {error}. Choose another by -p."
            raise ConfigurationError(text) from error

    @override
    def server_bind(self) -> None:
        """Bind the socket, but skip ``HTTPServer``'s slow DNS lookup of a host name that is never used."""
        socketserver.TCPServer.server_bind(self)
        self.server_name = str(self.server_address[0])
        self.server_port = int(self.server_address[1])

    @override
    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections = [connection for connection in (*self._connections, request) if connection.fileno() >= 0]
        if len(self._connections) > _MAX_CONNECTIONS:
            with contextlib.suppress(OSError):  # The connection has just closed.
                self._connections.pop(0).shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    @property
    def url(self) -> str:
        """The URL at which a browser finds the web page, with the token."""
        is_everywhere = self.server_name in ("0.0.0.0", "::")
        host = socket.gethostname() if is_everywhere else self._host(self.server_name)
        return f"http://{host}:{self.server_port}/?{urlencode({'token': self.token})}"

    def is_token(self, text: str) -> bool:
        """Return whether ``text`` is the token, in a time that does not reveal where they differ."""
        return secrets.compare_digest(text.encode(), os.fsencode(self.token))

    def accepts(self, host: str) -> bool:
        """Return whether to answer a request with this Host header. A loopback server accepts only loopback names.

        Without this check a page from elsewhere, under a domain that resolves to this machine, could read local data
        (DNS rebinding).
        """
        return not self.is_local or _name_in(host) in ("localhost", "127.0.0.1", "[::1]", self._host(self.server_name))

    def why_no_values(self, host: str) -> str:
        """Return why objects' values are hidden from a request with this Host header, or "" if they may be shown."""
        if not (self.is_local or self._show_values):
            return "Values are hidden, because others can reach this page. 'concoord web --show-values' shows them."
        name = _name_in(host)
        try:
            ipaddress.ip_address(name.strip("[]"))
        except ValueError:  # An unknown domain name may be a DNS rebinding attack.
            if name not in ("localhost", socket.gethostname().lower()):
                return f"Values are hidden under this host name. Open the page by its IP address, or as {self.url}"
        return ""

    @staticmethod
    def _host(address: str) -> str:
        return f"[{address}]" if ":" in address else address


def _name_in(host: str) -> str:
    """Return a Host header without its port."""
    before_port, _, port = host.lower().rpartition(":")
    return before_port if port.isdigit() else host.lower()


def _id_in(query: dict[str, str], name: str) -> int:
    """Return an object id from a query string, or 0 if it is absent. Raises ConfigurationError if it is invalid."""
    text = query.get(name, "0")
    if not re.fullmatch(r"[0-9]{1,18}", text):
        raise ConfigurationError(f"{name} must be the id of an object.")
    return int(text)


class PageHandler(BaseHTTPRequestHandler):
    """Answers the requests of one browser."""

    server: Server
    protocol_version = "HTTP/1.1"
    server_version = "concoord"
    sys_version = ""
    timeout = _REQUEST_S

    def do_GET(self) -> None:
        """Send the web page for ``/``, or a part of its data as JSON."""
        path, _, query_text = self.path.partition("?")
        query = dict(parse_qsl(query_text))
        if not self.server.accepts(self.headers.get("Host", "")):  # The check against DNS rebinding.
            self._answer(403, "text/plain", b"This page is for this machine alone.\n")
        elif not self.server.is_token(query.get("token", "")):
            self._answer(403, "text/plain", _NO_TOKEN)
        elif path == "/":
            self._answer(200, "text/html", _PAGE.encode())
        # Refuse requests from other sites. They cannot read the reply, but could cause load, or guess names by timing.
        elif self.headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none"):
            self._answer(403, "text/plain", b"These data are only for the page itself.\n")
        elif path == "/state":
            self._answer(200, "application/json", self.server.state.as_json())
        elif path == "/objects":
            self._answer_query(self._list_objects, query)
        elif path == "/object":
            self._answer_query(self._show_object, query)
        else:
            self._answer(404, "text/plain", b"There is only /, /state, /objects and /object.\n")

    def _list_objects(self, query: dict[str, str]) -> dict[str, Any]:
        return self.server.objects.page(query.get("filter", ""), _id_in(query, "after"))

    def _show_object(self, query: dict[str, str]) -> dict[str, Any]:
        note = self.server.why_no_values(self.headers.get("Host", ""))
        return {"text": self.server.objects.text_of(_id_in(query, "id"), with_values=not note), "note": note}

    def _answer_query(self, fetch: Callable[[dict[str, str]], dict[str, Any]], query: dict[str, str]) -> None:
        """Send the result of ``fetch`` as JSON, or its error with status 404 or 503."""
        try:
            code, result = 200, fetch(query)
        except ConcoordError as error:
            code = 404 if isinstance(error, (ConfigurationError, NoSuchObject)) else 503
            result = {"error": str(error)}
        self._answer(code, "application/json", json.dumps(result).encode())

    def _answer(self, code: int, kind: str, body: bytes) -> None:
        self.send_response(code)
        for name, value in _HEADERS.items():
            self.send_header(name, value)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        with contextlib.suppress(ConnectionError):  # The viewer has left, or has asked for something else meanwhile.
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Log no requests."""
