"""Two Ray clusters share one archive. $OTHER_PYTHON names an interpreter for the second, as with another Ray."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import ManifestKind
from tests.integration import sides
from tests.integration.machines import with_descendants
from tests.integration.sides import Outcome, Side
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]


@pytest.fixture
def clusters(tmp_path: Path, takeover_s: int) -> Iterator[tuple[Side, Side]]:
    """The blue and the green cluster. The blue one runs the ensemble, and the green one is its guest."""
    settings = {"CONCOORD_ARCHIVE": (tmp_path / "archive").as_uri(), "CONCOORD_ARCHIVE_TAKEOVER_S": str(takeover_s)}
    settings |= {"CONCOORD_ACCEPTORS": "1", "CONCOORD_REPLICAS": "2"}
    with (
        contextlib.closing(Side(sys.executable, **settings)) as blue,
        contextlib.closing(Side(os.environ.get("OTHER_PYTHON", sys.executable), **settings)) as green,
    ):
        assert blue(sides.count) == green(sides.count) == 0
        until(lambda: blue(sides.is_owner))
        until(lambda: green(sides.is_guest))
        yield blue, green


def await_progress(side: Side) -> None:
    before = side(sides.count)
    until(lambda: side(sides.count) > before + 50, sides.PATIENCE_S)


def check_counts(total: int, outcomes: dict[str, Outcome]) -> None:
    """Check that no caller has had an error, and that each increment has counted once."""
    assert {way: each.error for way, each in outcomes.items() if each.error} == {}
    assert sorted(count for each in outcomes.values() for count in each.counts) == list(range(1, total + 1))
    print({way: round(each.longest_pause_s, 2) for way, each in outcomes.items()}, total)  # noqa: T201


@pytest.mark.parametrize("takeover_s", [600])
def test_an_update_a_takeover_and_a_rollback_go_unnoticed(clusters: tuple[Side, Side], tmp_path: Path) -> None:
    blue, green = clusters
    green(sides.hold_and_wait)
    for operation, arguments in ((concoord.backup, [tmp_path / "backup"]), (sides.resize, [])):
        with pytest.raises(AssertionError, match="runs in another cluster"):
            green(operation, *arguments)
    with pytest.raises(AssertionError, match=r"ModuleNotFoundError: .*of_green.*take_over\('default', archive='file:"):
        green(sides.create_without_library)
    blue(sides.start_load, str(tmp_path / "blue"))
    green(sides.start_load, str(tmp_path / "green"))
    await_progress(green)

    # An update. The drained cluster calls the new owner, and keeps what it holds.
    blue(sides.hold, "of blue")
    blue(sides.drain, 600)
    await_progress(green)
    until(lambda: green(sides.is_owner))
    until(lambda: blue(sides.is_guest))
    assert blue(sides.has_members) is False
    assert green(sides.is_held, "of blue")

    # The drain is undone, and the first cluster asks for the archive back. The second becomes its guest.
    blue(sides.undo_drain)
    blue(concoord.take_over)
    await_progress(blue)
    until(lambda: blue(sides.is_owner))

    # A rollback, before the guest has started. The shutdown waits for it, and leaves a client until the holder is done.
    of_blue = blue(sides.end_load)
    blue(sides.shut_down_patiently)
    await_progress(green)
    until(lambda: green(sides.is_owner))
    assert green(sides.is_held, "of blue")
    blue(sides.let_go, "of blue")
    until(lambda: not blue(sides.has_run), sides.PATIENCE_S)

    of_both = green(sides.end_load) | {f"{way} of blue": outcome for way, outcome in of_blue.items()}
    check_counts(green(sides.count), of_both)
    green(sides.check_holds_and_waits)

    # A mere client has no members. With no successor, a drain waits for its holder and names it.
    blue(sides.join_as_client)
    assert blue(sides.has_members) is False
    blue(sides.hold, "of the client")
    assert "Still held: of the client by" in green(sides.drain, 3)
    assert Chain((tmp_path / "archive").as_uri(), "default").end().manifest.kind is ManifestKind.RELEASE
    green(sides.undo_drain)
    until(lambda: green(sides.is_owner), sides.PATIENCE_S)
    blue(sides.let_go, "of the client")


@contextlib.contextmanager
def paused(side: Side) -> Iterator[None]:
    def send(number: signal.Signals) -> None:
        for pid in with_descendants(side.process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


@pytest.mark.parametrize("takeover_s", [10])
def test_a_vanished_owner_is_replaced_and_returns_as_a_guest(clusters: tuple[Side, Side], tmp_path: Path) -> None:
    blue, green = clusters
    old_token = blue(sides.take_token)
    blue(concoord.flush)
    with paused(blue):
        until(lambda: green(sides.is_owner), sides.PATIENCE_S, 0.5)
        with pytest.raises(AssertionError, match=r"SessionExpired: .* was kept up to"):
            green(sides.count)
        assert green(sides.take_token) > old_token
    until(lambda: blue(sides.is_fenced), sides.PATIENCE_S, 0.5)
    until(lambda: blue(sides.is_guest), sides.PATIENCE_S, 0.5)
    assert blue(sides.is_still_locked)
    assert blue(concoord.status).id == green(concoord.status).id
    until(lambda: green(sides.is_owner))

    chain = Chain((tmp_path / "archive").as_uri(), "default")
    saved, *_ = chain.fenced_states()
    assert green(sides.increment) == 1
    green(sides.recover_from, saved)
    until(lambda: green(sides.is_owner))
    assert green(sides.increment) == 1

    green(concoord.shutdown)
    blue(concoord.shutdown)  # It may be in the middle of its takeover.
    assert chain.end().manifest.kind is ManifestKind.RELEASE
