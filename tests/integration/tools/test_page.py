"""The page of ``concoord web`` in a real browser."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.ensembles.health import EnsembleStatus
from concoord_ray.cli.web import PageData, Server
from concoord_ray.cli.web_objects import PAGE_ROWS, ObjectBrowser
from tests.integration.tools.test_operator import running
from tests.integration.waiting import PATIENCE_S, until
from tests.support.browser import Browser, chromium

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]

MARKUP = "<img src=x onerror='document.title=1'></b><script>document.title=1</script>"
#: For the browser this domain is the test's machine, as after DNS rebinding.
OTHER_SITE = "other.example"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("browser"), f"--host-resolver-rules=MAP {OTHER_SITE} 127.0.0.1") as started:
        yield started


@pytest.fixture(scope="module")
def url(cluster: str, ensemble: object, browser: Browser) -> Iterator[str]:
    with running(cluster, "web", "-p", "0", "--limit", "100") as process:
        assert process.stdout is not None
        yield next(word for word in process.stdout.readline().split() if word.startswith("http"))


def filter_by(browser: Browser, url: str, text: str) -> None:
    browser.open(url)
    until(lambda: browser.texts("#objects:not([hidden])"))
    browser.type("#filter", text)


def test_markup_in_names_and_values_is_shown_as_text(browser: Browser, url: str) -> None:
    name = f"page {MARKUP}"
    concoord.Map.options(name=name).remote({MARKUP: MARKUP})
    filter_by(browser, url, "page <IMG")
    until(lambda: browser.texts("#rows b") == [name])
    _, class_name, figures, size = browser.texts("#rows button > *")
    assert (class_name, figures, size.split()[1]) == ("Map", "entries 1", "bytes")
    browser.click("#rows button")
    until(lambda: "State:" in browser.texts("#view-text")[0])
    assert browser.texts("#view-name") == [name]
    assert browser.texts("#view-text")[0].endswith(f"  {MARKUP!r}")
    assert browser.texts("img, main script, dialog script") == []


def test_a_family_has_one_row_and_its_keys_come_in_pages(browser: Browser, url: str) -> None:
    hits = concoord.Counter.options(name="page hits").keyed()
    for key in range(PAGE_ROWS + 2):
        hits[key].increment()
    names = [f"page hits[{key}]" for key in range(PAGE_ROWS + 2)]
    filter_by(browser, url, "page hits")
    until(lambda: browser.texts("#rows b") == ["page hits"])
    browser.click("#rows button")
    browser.click("#keys")
    until(lambda: browser.texts("#rows b") == names[:PAGE_ROWS] and browser.texts("#next:enabled"))
    browser.click("#next")
    until(lambda: browser.texts("#rows b") == names[PAGE_ROWS:])
    assert browser.texts("#next:enabled") == []
    browser.click("#previous")
    until(lambda: browser.texts("#rows b") == names[:PAGE_ROWS])
    concoord.delete(hits)


def test_the_members_are_said_to_be_loading_until_their_status_comes(browser: Browser) -> None:
    may_answer = threading.Event()

    def slow_status() -> EnsembleStatus:
        may_answer.wait(PATIENCE_S)
        return concoord.status()

    state = PageData("default", slow_status, lambda: None, list, lambda: None)
    with Server("127.0.0.1", 0, state, ObjectBrowser("default", 10)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            browser.open(server.url)
            until(lambda: browser.texts("#health, #health-details p") == ["loading", "Loading their status..."])
            may_answer.set()
            until(lambda: browser.texts(".members li"))
            assert "loading" not in " ".join(browser.texts("#health, #health-details p")).lower()
        finally:
            browser.open("about:blank")
            server.shutdown()


def test_a_detached_grant_is_shown_without_a_session(browser: Browser, url: str) -> None:
    lock = concoord.Lock.remote()
    lock.acquire(detach=True)
    browser.open(url)
    (row,) = until(lambda: [text for text in browser.texts("#uses li") if "detached" in text])
    assert "ends by a call of release" in row
    assert "session 0" not in row
    lock.release()


def test_a_call_that_awaits_is_shown_by_its_caller_and_the_name_of_the_file(browser: Browser, url: str) -> None:
    class Gate:
        async def enter(self) -> None:
            await asyncio.Event().wait()

    gate = concoord.replicated(Gate).remote()
    ref = gate.enter.remote()
    browser.open(url)
    (row,) = until(lambda: [text for text in browser.texts("#uses li") if "Gate.enter" in text])
    assert "Gate.enter at test_page.py:" in row
    assert str(Path(__file__).parent) not in row
    assert not any("Gate.enter" in title for title in browser.texts("#uses b"))
    ray.cancel(ref)


def test_a_queue_has_its_figures_and_a_chart_and_a_map_its_progress(browser: Browser, url: str) -> None:
    def tile_of(name: str) -> str:
        return next((" ".join(text.split()) for text in browser.texts(".tile") if text.startswith(name)), "")

    jobs = concoord.WorkQueue.options(name="page jobs").remote()
    jobs.put_many(range(5))
    jobs.reject(jobs.receive())
    for number in range(12):  # With more tiles than these, the page may hide that of a finished map.
        concoord.Event.options(name=f"page filler {number}").remote()
    concoord.durable_map(abs, [-1, -2], name="page map")
    browser.open(url)
    shown = until(lambda: "peak 4" in tile_of("page jobs") and tile_of("page jobs"))
    assert "4 ready" in shown
    assert "1 dead letters" in shown
    assert browser.texts(".tile svg polyline")
    browser.click(".bar:has(+ .tiles) button")
    assert until(lambda: tile_of("page map")).endswith("2 done 100% of 2 items finished")


def test_a_call_without_a_caller_is_shown_with_the_command_that_cancels_it(browser: Browser, url: str) -> None:
    class Door:
        async def knock(self) -> None:
            await asyncio.Event().wait()

    door = concoord.replicated(Door).options(name="page door").remote()
    ref = door.knock.remote()
    (waiting,) = until(lambda: concoord.inspect("page door").use.waiting)
    concoord.kill_session(waiting.session)
    with pytest.raises(concoord.ConcoordError):
        ray.get(ref, timeout=PATIENCE_S)
    browser.open(url)
    (command,) = until(lambda: browser.texts(".orphan code"))
    call = command.removeprefix("concoord cancel-call ")
    with pytest.raises(concoord.SessionExpired):  # The killed session was this process's own.
        concoord.cancel_call(call)
    assert concoord.cancel_call(call) == "Door.knock"
    until(lambda: not browser.texts(".orphan"))


def test_another_site_cannot_read_values(browser: Browser, url: str, tmp_path: Path) -> None:
    secrets = concoord.Map.options(name="page secrets").remote({"password": "swordfish"})
    path = f"object?id={concoord.inspect(str(secrets.name)).info.object_id}&{urlsplit(url).query}"
    read = "return fetch(arguments[0]).then(answer => answer.text(), error => error.name)"
    browser.open(url)
    assert "swordfish" in browser.run(read, path)

    browser.open(f"http://{OTHER_SITE}:{urlsplit(url).port}/{path}")
    assert browser.texts("body")[0].strip() == "This page is for this machine alone."

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))) as site:
        threading.Thread(target=site.serve_forever, args=(0.01,), daemon=True).start()
        try:
            for host in (OTHER_SITE, "127.0.0.1"):
                browser.open(f"http://{host}:{site.server_port}/")
                assert browser.run(read, urljoin(url, path)) == "TypeError"
        finally:
            site.shutdown()
