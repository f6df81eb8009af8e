"""The commands of ``deploy/README.md`` bring up the cluster file on four machines.

Needs root, an SSH server, rsync and a package index; in CI it fails without them, elsewhere it is skipped.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deploy.network import HOME, SOFTWARE, Machine, Network, furnish, lacking, run_at_home
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(900)]

ROOT = Path(__file__).resolve().parents[2]
MANUAL = (ROOT / "deploy" / "README.md").read_text()
CONFIG: dict[str, Any] = yaml.safe_load((ROOT / "deploy" / "ray-cluster.yaml").read_text())
HEAD: str = CONFIG["provider"]["head_ip"]
WORKERS: list[str] = CONFIG["provider"]["worker_ips"]
#: Address of the cluster's user, beside the machines of the file.
DESK = f"{HEAD.rpartition('.')[0]}.1"

#: Longer than anything takes on a busy machine.
PATIENCE_S = 240.0


def manual(section: str, language: str = "") -> list[str]:
    """Return the code blocks of a language in a section of the manual; commands have no language."""
    (text,) = re.findall(rf"^## {section}\n(.*?)(?=^## |\Z)", MANUAL, re.DOTALL | re.MULTILINE)
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    return [code for of, code in blocks if of == language]


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """The user's machine, switched on, and the machines of the file, still off.

    The file's own setup commands have run for them once, with the package index of this machine. When the machines run
    them again they reach none, and have only the build backend to install from.
    """
    reason = lacking()
    if reason:
        assert "CI" not in os.environ, reason
        pytest.skip(reason)
    image = tmp_path / "image"
    furnish(image)
    for remote, local in CONFIG["file_mounts"].items():
        copy(ROOT / local, image / remote.removeprefix("~/"))
    cache = subprocess.check_output([sys.executable, "-m", "pip", "cache", "dir"], text=True).strip()
    backend = f"python -m pip download --quiet --dest ~/{SOFTWARE}/packages hatchling"
    setup = "\n".join(["set -e", *CONFIG["setup_commands"], backend])
    if outer := os.environ.get("TESTS_OUTER_NETWORK"):
        setup = shlex.join(["nsenter", f"--net={outer}", "bash", "-c", setup])
    run_at_home(image, setup, {**os.environ, "PIP_CACHE_DIR": cache}, PATIENCE_S)
    settings = image / ".config" / "pip" / "pip.conf"
    settings.parent.mkdir(parents=True)
    settings.write_text(f"[global]\nno-index = true\nfind-links = {HOME}/{SOFTWARE}/packages\n")
    homes = {address: tmp_path / address for address in (DESK, HEAD, *WORKERS)}
    for address, home in homes.items():
        shutil.copytree(image, home, ignore=shutil.ignore_patterns(SOFTWARE))
        if address != DESK:
            (home / ".ssh" / "id_ed25519").unlink()
    for name in {Path(local).parts[0] for local in CONFIG["file_mounts"].values()}:
        copy(ROOT / name, homes[DESK] / "concoord" / name)
    with Network(homes, image / SOFTWARE, DESK) as switched_on:
        yield switched_on
    shutil.rmtree(image)  # Half a gigabyte, which pytest would keep.


def copy(source: Path, target: Path) -> None:
    """Copy a file or a directory of the repository."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    else:
        shutil.copy(source, target)


@pytest.mark.parametrize("returning", ["all", pytest.param("two", marks=pytest.mark.weekly)])
def test_the_manual_brings_up_a_cluster_that_keeps_its_data(network: Network, returning: str) -> None:
    log = network.homes[HEAD] / "concoord_init.log"
    with explained(log):
        head, *_ = [network.on(address) for address in (HEAD, *WORKERS)]

        def follow(commands: str) -> str:
            """Run commands of the manual on the user's machine, in the repository."""
            environment = "export RAY_USAGE_STATS_ENABLED=0; cd ~/concoord; source ~/concoord_env/bin/activate"
            return network.desk.run(f"set -e; {environment}\n{commands}", PATIENCE_S)

        (install,) = manual("Before the first start")
        start, look = manual("Start")
        (use,) = manual("Use")
        (stop,) = manual("Stop")
        (program,) = manual("Use", "python")
        (network.homes[DESK] / "concoord" / "my_program.py").write_text(program)

        follow(install)
        follow(start)
        status = wait_until_healthy(head)
        assert "a majority of acceptors votes" in follow(look)
        assert "visits: 1" in follow(use)
        assert "CONCOORD_IMPLICIT_START=0" in follow("ray exec deploy/ray-cluster.yaml env")

        lost = next(address for address in WORKERS if address in members(status))
        network.off(lost)
        wait_until_healthy(head, without=lost)
        assert "visits: 2" in follow(use)

        if returning == "all":
            network.on(lost)
            follow(stop)
            follow(start)
            wait_until_healthy(head)
        else:
            follow(stop)
            network.off(next(address for address in WORKERS if address != lost))
            follow(start)
            until(lambda: "Ensemble 'default' runs" in log.read_text(), PATIENCE_S)
            assert "2 of 3 nodes have joined, and their data suffice" in log.read_text()
        assert "visits: 3" in follow(use)


def members(status: dict[str, Any]) -> set[str]:
    """Return the addresses of the machines that have members."""
    return {str(each["address"]).rpartition(":")[0] for each in (*status["replicas"], *status["acceptors"])}


def wait_until_healthy(head: Machine, without: str = "") -> dict[str, Any]:
    """Wait for a leader, and for members on three machines that all live and take part. Return the status."""

    def look() -> dict[str, Any] | None:
        printed = head.run("concoord status --json 2> /dev/null || true", PATIENCE_S)
        shown = re.search(
            r"^\{$.*^\}$", printed, re.DOTALL | re.MULTILINE
        )  # Ray may say something before it, and after.
        status: dict[str, Any] = json.loads(shown[0]) if shown else {}
        everyone = [*status.get("replicas", ()), *status.get("acceptors", ())]
        if not everyone or not status["leader"] or not all(each["alive"] and each["in_view"] for each in everyone):
            return None
        return status if len(members(status) - {without}) == 3 else None

    return until(look, PATIENCE_S, interval_s=1.0)


@contextlib.contextmanager
def explained(log: Path) -> Iterator[None]:
    """Add the log to the error if the block fails."""
    try:
        yield
    except AssertionError as error:
        raise AssertionError(f"{error}\n{log.name}: {log.read_text() if log.exists() else 'not there'}") from error
