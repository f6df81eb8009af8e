"""The real last release is updated to this one: while its callers go on, and from what it has left when it stopped."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.on_ray.handover.claiming import members_answer
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, OLDEST_RELEASE, RELEASE
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.join_requests import find_join_requests
from concoord_ray.storage.archive.manifest import ManifestKind
from tests.formats.test_older_saved_state import contents
from tests.integration import sides
from tests.integration.compatibility import unfinished_work, wallets
from tests.integration.drivers import Driver
from tests.integration.saved_state.test_two_clusters import await_progress, check_counts
from tests.integration.sides import Side
from tests.integration.waiting import until
from tests.support.releases import unpack_release

pytestmark = [pytest.mark.ray, pytest.mark.timeout(900)]

SIZE = {"CONCOORD_ACCEPTORS": "1", "CONCOORD_REPLICAS": "2"}


@pytest.fixture(scope="module")
def last_release(tmp_path_factory: pytest.TempPathFactory) -> str:
    return unpack_release(LAST_RELEASE, tmp_path_factory.mktemp("last"))


@contextlib.contextmanager
def busy_old_cluster(folder: Path, last_release: str, **settings: str) -> Iterator[Side]:
    """Yield a cluster of the last release with a counter under load, a holder in its block, and unfinished work."""
    with contextlib.closing(Side(release=last_release, **SIZE, **settings)) as old:
        assert old(unfinished_work.releases) == (LAST_RELEASE, LAST_RELEASE)
        assert old(sides.count) == 0
        old(sides.hold, "block")
        old(sides.hold_and_wait)
        old(sides.suspend_a_loop)
        old(unfinished_work.begin, folder)
        old(sides.start_load, str(folder / "load"))
        yield old


def check_noticed_nothing(old: Side, folder: Path) -> int:
    """End the work of ``busy_old_cluster``, and return the count."""
    await_progress(old)
    outcomes = old(sides.end_load)
    check_counts(total := old(sides.count), outcomes)
    old(sides.check_holds_and_waits)
    old(sides.check_the_loop_goes_on)
    old(sides.let_go, "block")
    old(unfinished_work.finish, folder)
    old(unfinished_work.check_callers_got_their_results)
    return total


def has_ready_guest(chain: Chain) -> bool:
    owner = chain.end().manifest.owner
    return any(members_answer(each.members, owner.ensemble) for each in find_join_requests(chain.bucket, owner.run_id))


def way_back_in(text: str) -> str:
    (place,) = set(re.findall(r"The last snapshot before \S+ is kept in (\S+backup)", text))
    return str(place)


def complaints_about_the_release(side: Side) -> list[str]:
    """Return the lines in which the processes of a side have logged that they cannot work with an ensemble."""
    logs = [log.read_text(errors="replace") for log in side(sides.log_folder).glob("worker-*")]
    assert logs
    return [line for log in logs for line in log.splitlines() if "can neither call, stop nor update" in line]


def command(side: Side, *arguments: str) -> str:
    """Run a command of this release in a side's cluster, and return all that it prints."""
    with contextlib.closing(Driver("-m", "concoord_ray", *arguments, "--address", side(sides.address))) as driver:
        return "\n".join([*driver.finish(400), driver.stderr()])


def call_as_new_caller(side: Side, function: Callable[[], None]) -> None:
    """Call a function of ``wallets`` in a program of this release, in a side's cluster."""
    with contextlib.closing(Driver("-m", wallets.__name__, function.__name__, side(sides.address))) as driver:
        driver.finish(400)


@pytest.mark.parametrize("has_archive", [False, pytest.param(True, marks=pytest.mark.weekly)])
def test_a_restart_updates_the_ensemble_under_its_old_callers(
    tmp_path: Path, last_release: str, has_archive: bool
) -> None:
    archive = (tmp_path / "archive").as_uri() if has_archive else ""
    with busy_old_cluster(tmp_path, last_release, CONCOORD_ARCHIVE=archive) as old:
        before = old(sides.count)
        old(wallets.create, "old caller's")
        call_as_new_caller(old, wallets.create_in_the_old_ensemble)
        way_back = way_back_in(command(old, "restart", "--method-timeout-s", "40"))
        total = check_noticed_nothing(old, tmp_path)
        assert f"Release {RELEASE}" in command(old, "status", "--wait-ready")
        assert old(wallets.coins_after_three_buys, "old caller's") == 40
        call_as_new_caller(old, wallets.upgrade_in_the_new_ensemble)
        assert old(wallets.coins_after_three_buys, "old caller's") == 40
        assert complaints_about_the_release(old) == []

        command(old, "shutdown", "--yes")
        old(sides.go_back, way_back)
        assert before <= old(sides.count) < total


@pytest.mark.weekly
def test_a_second_cluster_takes_over_and_never_hands_back(tmp_path: Path, last_release: str) -> None:
    settings = {"CONCOORD_ARCHIVE": (tmp_path / "archive").as_uri()}
    chain = Chain(settings["CONCOORD_ARCHIVE"], "default")
    with (
        busy_old_cluster(tmp_path, last_release, **settings) as old,
        contextlib.closing(Side(**SIZE, **settings)) as new,
    ):
        # An update is rolled back while the new cluster is a guest.
        new(concoord.init)
        assert new(sides.is_held, "block")
        new(concoord.shutdown)
        await_progress(old)
        until(lambda: old(sides.is_owner))

        # The next one goes through, as in a RayService.
        new(concoord.init)
        until(lambda: new(concoord.status).is_ready)
        until(lambda: has_ready_guest(chain))
        old(sides.drain, 600)
        until(lambda: new(sides.is_owner))
        check_noticed_nothing(old, tmp_path)
        assert chain.bucket.exists(way_back_in(" ".join(new(concoord.status).notes)).removeprefix(f"{chain}/"))

        # The old release asks and offers in vain.
        old(sides.undo_drain)
        with pytest.raises(AssertionError, match="is not ready in this cluster"):
            old(sides.take_over_soon)
        until(lambda: new(sides.is_owner))
        new(concoord.shutdown)
        last = chain.end().manifest
        assert (last.kind, last.owner.release, last.successor) == (ManifestKind.RELEASE, RELEASE, None)


@pytest.mark.parametrize("ending", [pytest.param("stopped", marks=pytest.mark.weekly), "crashed"])
def test_this_release_starts_from_what_the_last_has_left(tmp_path: Path, last_release: str, ending: str) -> None:
    saved: dict[str, dict[str, Any]] = {
        f"{ending}-{way}": {
            "storage": "" if way == "archive" else str(tmp_path / "storage"),
            "archive": "" if way == "disks" else (tmp_path / way).as_uri(),
        }
        for way in ("disks", "archive", "both")
    }
    with contextlib.closing(Side(release=last_release, **SIZE)) as old:
        answered = {name: old(sides.work_and_end, name, settings) for name, settings in saved.items()}
        old.process.kill()  # At its exit it would try to release the archive.
    with contextlib.closing(Side(**SIZE)) as new:
        for name in (*saved, f"{ending}-disks"):  # The second time, the old directories lie beside the new ones.
            count, token = new(sides.go_on_and_stop, name, saved[name])
            assert count == answered[name][0] + 1
            assert token > answered[name][1]
            answered[name] = count, token


@pytest.mark.weekly
@pytest.mark.parametrize("way", ["storage", "archive"])
def test_a_log_that_replays_differently_is_left_to_the_last_release(
    tmp_path: Path, last_release: str, way: str
) -> None:
    settings = {way: str(tmp_path / way) if way == "storage" else (tmp_path / way).as_uri()}
    (rate := tmp_path / "rate").write_text("1")
    with contextlib.closing(Side(release=last_release, **SIZE)) as old:
        at = old(sides.meter_and_crash, settings, rate)
        old.process.kill()
    before = contents(tmp_path / way)
    rate.write_text("2")
    with contextlib.closing(Side(**SIZE)) as new:
        for start in (concoord.init, partial(concoord.recover, force=True, source=settings.get("archive"))):
            with pytest.raises(AssertionError, match=f"answers a call.*differently.*with concoord_ray {LAST_RELEASE}"):
                new(partial(start, **settings))
        assert before.items() <= contents(tmp_path / way).items()
        rate.write_text("1")
        new(partial(concoord.init, **settings))
        assert new(sides.read_meter) == 3
        if way == "archive":  # A time before the update.
            rate.write_text("2")
            with pytest.raises(AssertionError, match="differently"):
                new(partial(concoord.recover, at=at, force=True))
            assert new(sides.read_meter) == 3
            rate.write_text("1")
            new(partial(concoord.recover, at=at, force=True))
            assert new(sides.read_meter) == 2


@pytest.mark.weekly
@pytest.mark.parametrize("has_archive", [False, True])
def test_the_last_release_starts_from_its_disks_after_a_refused_update(
    tmp_path: Path, last_release: str, has_archive: bool
) -> None:
    settings = {"storage": str(tmp_path / "storage")}
    if has_archive:
        settings["archive"] = (tmp_path / "archive").as_uri()
    (rate := tmp_path / "rate").write_text("1")
    with contextlib.closing(Side(release=last_release, **SIZE)) as old:
        old(sides.meter_and_crash, settings, rate)
        old.process.kill()
    rate.write_text("2")
    with contextlib.closing(Side(**SIZE)) as new, pytest.raises(AssertionError, match="differently"):
        new(partial(concoord.init, **settings))
    rate.write_text("1")
    with contextlib.closing(Side(release=last_release, **SIZE)) as old:
        old(partial(concoord.init, **settings))
        assert old(sides.read_meter) == 3


@pytest.mark.weekly
@pytest.mark.parametrize("way", ["storage", "archive", "backup"])
@pytest.mark.parametrize("release", [LAST_RELEASE, OLDEST_RELEASE])
def test_unfinished_work_goes_on_in_a_later_cluster(tmp_path: Path, release: str, way: str) -> None:
    places = {"storage": str(tmp_path / "storage"), "archive": (tmp_path / "archive").as_uri()}
    settings = {f"CONCOORD_{way.upper()}": places[way]} if way in places else {}
    with contextlib.closing(Side(release=unpack_release(release, tmp_path / "old"), **SIZE, **settings)) as old:
        assert old(unfinished_work.releases) == (release, release)
        old(sides.hold, "block")
        old(unfinished_work.begin, tmp_path)
        if way == "backup":
            old(concoord.backup, tmp_path / "backup")
        old(concoord.shutdown)
        old.process.kill()  # A thread of it still waits for the map.
    with contextlib.closing(Side(**SIZE, **settings)) as new:
        if way == "backup":
            new(unfinished_work.recover, tmp_path / "backup")
        assert new(unfinished_work.releases) == (RELEASE, RELEASE)
        new(unfinished_work.finish, tmp_path)
        until(lambda: not new(sides.is_held, "block"))
        new(concoord.shutdown)
