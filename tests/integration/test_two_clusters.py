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
from concoord_ray.archive.chain import Chain
from concoord_ray.archive.link import LinkKind
from tests.integration import sides
from tests.integration.machines import with_descendants
from tests.integration.sides import Outcome, Side
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(900)]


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


def check_counts(total: int, staying: dict[str, Outcome], leaving: dict[str, Outcome]) -> None:
    """Check that no caller that stays has had an error, and that each acknowledged increment has counted once."""
    assert [each.error for each in staying.values()] == [""] * len(staying)
    counts = [count for each in (*staying.values(), *leaving.values()) for count in each.counts]
    unknown = sum(each.error.startswith("OutcomeUnknown") for each in leaving.values())
    assert len(set(counts)) == len(counts)
    assert max(counts) <= total <= len(counts) + unknown
    print({way: round(each.longest_pause_s, 2) for way, each in staying.items()}, total, unknown)  # noqa: T201


@pytest.mark.parametrize("takeover_s", [600])
def test_the_second_cluster_takes_over_and_a_rollback_goes_unnoticed(
    clusters: tuple[Side, Side], tmp_path: Path
) -> None:
    blue, green = clusters
    green(sides.hold_and_wait)
    for operation, arguments in ((concoord.backup, [tmp_path / "backup"]), (sides.resize, [])):
        with pytest.raises(AssertionError, match="runs in another cluster"):
            green(operation, *arguments)
    blue(sides.start_load, str(tmp_path / "blue"))
    green(sides.start_load, str(tmp_path / "green"))
    await_progress(green)

    blue(concoord.shutdown)
    of_blue = blue(sides.end_load)
    await_progress(green)
    until(lambda: green(sides.is_owner))

    blue(sides.start_load, str(tmp_path / "blue again"))
    until(lambda: blue(sides.is_guest))
    leader = until(lambda: green(concoord.status).leader)
    blue(concoord.shutdown)
    of_blue |= {f"{way} again": outcome for way, outcome in blue(sides.end_load).items()}
    await_progress(green)
    assert leader is not None
    until(lambda: leader.incarnation in [each.incarnation for each in green(concoord.status).replicas])

    of_green = green(sides.end_load)
    check_counts(green(sides.count), of_green, of_blue)
    green(sides.check_holds_and_waits)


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
        assert green(sides.take_token) > old_token
    until(lambda: blue(sides.is_fenced), sides.PATIENCE_S, 0.5)
    until(lambda: blue(sides.is_guest), sides.PATIENCE_S, 0.5)
    assert blue(concoord.status).id == green(concoord.status).id
    until(lambda: green(sides.is_owner))

    green(concoord.shutdown)
    blue(concoord.shutdown)  # It may be in the middle of its takeover.
    assert Chain((tmp_path / "archive").as_uri(), "default").end().link.kind is LinkKind.RELEASE
