"""``concoord web``: its page, the ensemble's state as JSON, and refused requests."""

from __future__ import annotations

import contextlib
import json
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urljoin

import pytest

import concoord_ray as concoord
from concoord_ray.api.ensembles.health import EnsembleStatus, MemberStatus
from concoord_ray.api.names import or_default
from concoord_ray.cli.web import PageData, Server
from concoord_ray.cli.web_objects import PAGE_ROWS, ObjectBrowser
from concoord_ray.errors import ConfigurationError, QuorumLost
from concoord_ray.on_ray.cluster.records.gcs import LoggedEvent

PATIENCE_S = 20.0
EVENT = LoggedEvent(1.5, "election", "replica 0 leads")
DEAD = MemberStatus("replica", 0, None, None, None, None, alive=False, in_view=True)
STATUS = EnsembleStatus("default", "e", 0, None, (DEAD,), (), (), ())


class Ensemble:
    """Counts the requests for its uses. They fail until ``is_led`` is set."""

    def __init__(self) -> None:
        self.is_led = False
        self.asked = 0

    def uses(self) -> Any:
        self.asked += 1
        if not self.is_led:
            raise QuorumLost("no leader")
        return {"n_objects": 3}


@pytest.fixture
def ensemble() -> Ensemble:
    return Ensemble()


@pytest.fixture
def server(ensemble: Ensemble) -> Iterator[Server]:
    with serving(ensemble) as server:
        yield server


@contextlib.contextmanager
def serving(ensemble: Ensemble, *, show_values: bool = False) -> Iterator[Server]:
    state = PageData("default", lambda: STATUS, ensemble.uses, lambda: [EVENT], dict)
    with Server("127.0.0.1", 0, state, ObjectBrowser(or_default(), 10), show_values=show_values) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def get(server: Server, path: str, **headers: str) -> tuple[int, str, str]:
    """Return the status code, the Content-Security-Policy and the body."""
    if "token=" not in path:
        path += f"{'&' if '?' in path else '?'}token={server.token}"
    request = urllib.request.Request(urljoin(server.url, path), headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
            return answer.status, answer.headers["Content-Security-Policy"], answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, "", ""


def state_when(server: Server, holds: Callable[[Any], bool]) -> Any:
    """Wait until a condition holds for the state, and return the state."""
    pause = threading.Event()
    while not holds(state := json.loads(get(server, "state")[2])):
        pause.wait(0.02)
    return state


def test_the_page_loads_nothing_from_other_sites(server: Server) -> None:
    code, policy, page = get(server, "")
    assert code == 200
    assert "default-src 'none'; script-src 'sha256-" in policy
    assert "src=" not in page
    assert "innerHTML" not in page


def test_a_fencing_token_stays_on_one_line(server: Server) -> None:
    """Elsewhere the page may break a word, since names can be long."""
    page = get(server, "")[2]
    assert 'make("span", "soft detail", detail)' in page
    assert ".detail { white-space: nowrap; }" in page


def test_the_state_shows_silent_members_and_the_last_error(server: Server, ensemble: Ensemble) -> None:
    state = state_when(server, lambda state: state["uses"]["error"] and state["status"]["seen"])
    assert state["status"]["seen"]["replicas"][0]["state"] == "does not answer"
    assert (state["uses"]["error"], state["uses"]["seen"]) == ("no leader", None)
    assert state["status"]["seen"]["events"] == [{"time_s": 1.5, "kind": "election", "text": "replica 0 leads"}]
    ensemble.is_led = True
    state = state_when(server, lambda state: state["uses"]["seen"])
    assert (state["uses"]["error"], state["uses"]["seen"]) == ("", {"n_objects": 3})


def test_the_ensemble_is_not_asked_until_the_state_is_requested(server: Server, ensemble: Ensemble) -> None:
    assert get(server, "")[0] == 200
    assert ensemble.asked == 0


def test_requests_for_another_host_name_are_refused(server: Server) -> None:
    """Otherwise a page of another site could read the state, by DNS rebinding."""
    assert get(server, "state", Host="evil.example")[0] == 403
    assert get(server, "state", Host="localhost:1")[0] == 200
    assert get(server, "elsewhere")[0] == 404


@pytest.mark.parametrize("path", ["", "state", "objects", "object"])
def test_every_request_needs_the_token(server: Server, ensemble: Ensemble, path: str) -> None:
    for token in ("", "wrong", "%C3%A9%FF", server.token[:-1]):
        assert get(server, f"{path}?token={token}")[0] == 403
    assert ensemble.asked == 0


def test_the_token_is_random_unless_the_environment_has_one(
    server: Server, ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(ensemble) as other:
        assert get(other, f"?token={server.token}")[0] == 403
    monkeypatch.setenv("CONCOORD_WEB_TOKEN", "a+b/c=\n")
    with serving(ensemble) as fixed:
        assert fixed.url.endswith("/?token=a%2Bb%2Fc%3D")
        assert get(fixed, fixed.url)[0] == 200


def test_other_sites_get_no_data(server: Server) -> None:
    for path in ("state", "objects", "object?id=1"):
        assert [get(server, path, **{"Sec-Fetch-Site": site})[0] for site in ("cross-site", "same-site")] == [403, 403]
    assert get(server, "", **{"Sec-Fetch-Site": "cross-site"})[0] == 200, "a link to the page works"


def test_the_objects_come_in_pages_and_can_be_filtered(concoord_local: object, server: Server) -> None:
    def page(query: str) -> Any:
        return json.loads(get(server, f"objects?{query}")[2])

    hits = concoord.Counter.options(name="Hits").keyed()
    for key in (*map(str, range(PAGE_ROWS)), "count"):
        hits[key].increment()
    _unnamed = concoord.Set.remote(["x" * 2_000_000])
    for text, found in (
        ("", ["Hits", None]),
        ("hits", ["Hits"]),
        ("17", ["Hits['17']"]),
        ("count", ["Hits", "Hits['count']"]),
    ):
        assert [row["name"] for row in page(f"filter={text}")["rows"]] == found
    first = page("filter=hits%5B")
    second = page(f"filter=hits%5B&after={first['next']}")
    names = [row["name"] for row in first["rows"] + second["rows"]]
    assert names == [f"Hits['{key}']" for key in (*range(PAGE_ROWS), "count")]
    assert (len(first["rows"]), second["next"]) == (PAGE_ROWS, None)
    assert 0 < first["rows"][1]["size_bytes"] < 1_000
    assert [row["name"] for row in page("filter=hiTS%5B%277")["rows"]] == ["Hits['7']"]
    (large,) = page("filter=set")["rows"]
    assert (large["class_name"], large["size_bytes"], large["least_bytes"]) == ("Set", None, 1 << 20)
    assert [get(server, path)[0] for path in ("objects?after=-1", "object?id=999", "object")] == [404] * 3


class Vault:
    def __init__(self) -> None:
        self.password = "swordfish"
        concoord.call_later(0, self.fail)

    def fail(self) -> None:
        raise ValueError(self.password)


@pytest.mark.parametrize(
    ("is_local", "show_values", "host", "has_values"),
    [
        (True, False, "localhost:80", True),
        (False, False, "192.0.2.1:80", False),
        (False, False, "localhost:80", False),
        (False, True, "192.0.2.1:80", True),
        (False, True, "[2001:db8::1]:80", True),
        (False, True, "evil.example:80", False),
    ],
)
def test_values_are_shown_only_on_loopback_or_on_request(
    concoord_local: Any, ensemble: Ensemble, *, is_local: bool, show_values: bool, host: str, has_values: bool
) -> None:
    concoord.replicated(Vault).options(name="vault").remote()
    with pytest.raises(concoord.ConcoordError, match="timers"):
        concoord_local.advance(1)
    with serving(ensemble, show_values=show_values) as server:
        server.is_local = is_local
        body = get(server, "object?id=1", Host=host)[2]
        assert "swordfish" not in get(server, "objects", Host=host)[2]
    shown = json.loads(body)
    assert "Exceptions in the background: 1" in shown["text"]
    assert ("password  'swordfish'" in body, "swordfish" in body, not shown["note"]) == (has_values,) * 3


def test_the_oldest_connections_make_way_for_new_ones(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.cli.web._MAX_CONNECTIONS", 3)
    with contextlib.ExitStack() as opened:
        address = "127.0.0.1", server.server_port
        idle = [opened.enter_context(socket.create_connection(address, PATIENCE_S)) for _ in range(10)]
        assert get(server, "")[0] == 200
        assert [peer.recv(1) for peer in idle[:8]] == [b""] * 8


def test_an_unusable_address_or_port_raises_configuration_error(server: Server) -> None:
    with pytest.raises(ConfigurationError, match="Choose another by -p"):
        Server("127.0.0.1", server.server_port, server.state, server.objects)
    with pytest.raises(ConfigurationError, match="Choose another by -p"):
        Server("127.0.0.1", 70_000, server.state, server.objects)
    with pytest.raises(ConfigurationError, match="give an IP address"):
        Server("nowhere.example", 0, server.state, server.objects)
