"""``make versions``: test the package on the oldest and the newest Ray and cloudpickle that it supports.

Each Ray has an environment of its own below ``.venv``, and takes about a minute once that is there. ``python -m
tests.versions 2.50.0 2.55.1`` tries other releases of Ray, and the argument ``cloudpickle`` only cloudpickle.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import venv
from importlib import metadata
from pathlib import Path
from typing import Any

import ray
from packaging.requirements import Requirement
from packaging.version import Version

import concoord_ray as concoord

ROOT = Path(__file__).resolve().parents[1]
_NEWEST = "newest"
_CLOUDPICKLE = "cloudpickle"
_PIP = ("-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--upgrade")
_TRY_HERE = "--here"
_TIMEOUT_S = 600.0
_PATIENCE_S = 60.0


def main(versions: list[str]) -> int:
    """Try the versions one after the other, and return 1 if any fails."""
    if versions == [_TRY_HERE]:
        try_here()
        return 0
    return max(
        _try_cloudpickles() if version == _CLOUDPICKLE else _try(version)
        for version in versions or [_CLOUDPICKLE, oldest(), _NEWEST]
    )


def oldest(package: str = "ray") -> str:
    """Return the lower bound of our requirement on a package, under this Python."""
    return max((each.version for each in _requirement(package).specifier if each.operator == ">="), key=Version)


def _requirement(package: str) -> Requirement:
    """Combine our requirements on a package that apply to this Python."""
    combined = Requirement(package)
    for each in map(Requirement, metadata.requires("concoord_ray") or ()):
        if each.name == package and (each.marker is None or each.marker.evaluate({"extra": ""})):
            combined.specifier &= each.specifier
    return combined


def _try_cloudpickles() -> int:
    """Test pickling with the oldest cloudpickle. Then let it and the newest read the files that the other writes."""

    def run(release: Path, *arguments: str, files: Path | str = "") -> int:
        variables = {**os.environ, "PYTHONPATH": str(release), "CONCOORD_GOLDEN_FILES": str(files)}
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, cwd=ROOT, env=variables, check=False, timeout=_TIMEOUT_S).returncode

    with tempfile.TemporaryDirectory() as folder:
        old, new = Path(folder, "oldest"), Path(folder, "newest")
        for release, wanted in ((old, f"{_CLOUDPICKLE}=={oldest(_CLOUDPICKLE)}"), (new, _requirement(_CLOUDPICKLE))):
            subprocess.run([sys.executable, *_PIP, "--target", release, str(wanted)], check=True, timeout=_TIMEOUT_S)
        # The whole suite runs on the release in constraints.txt, so only the oldest needs these tests.
        codes = [run(old, "pytest", "-q", "tests/runtime/pickling")]
        for writer, reader in ((old, new), (new, old)):
            _say(next(writer.glob("*.dist-info")).stem)
            codes.append(run(writer, "tests.formats.write", files=writer))
            codes.append(run(reader, "pytest", "-q", "tests/formats", "-k", "snapshots_are_read", files=writer))
    return int(any(codes))


def _try(version: str) -> int:
    home = ROOT / ".venv" / f"ray-{version}"
    python = str(home / "bin" / "python")
    wanted = "ray" if version == _NEWEST else f"ray=={version}"
    if not home.exists():
        venv.create(home, with_pip=True)
    subprocess.run([python, *_PIP, str(ROOT), wanted], check=True, timeout=_TIMEOUT_S)
    # Isolated: the package that is installed is tried, not the tree.
    variables = {**os.environ, "HOME": str(home)}  # Ray writes its token there.
    return subprocess.run(
        [python, "-I", __file__, _TRY_HERE], env=variables, check=False, timeout=_TIMEOUT_S
    ).returncode


def try_here() -> None:
    """Run the steps common to all versions, on a cluster of this process."""
    _say(f"Ray {ray.__version__}, Python {sys.version.split()[0]}")
    ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False)
    _command("init")
    try:
        counter = concoord.Counter.options(name="hits").remote()
        _call_on_every_path(counter)
        _lock()
        leader = json.loads(_command("status", "--json"))["leader"]
        os.kill(leader["pid"], signal.SIGKILL)
        _call_on_every_path(counter)
        assert counter.getvalue() == 6
        _say("the leader is dead, and nothing is lost")
        assert _command("ls") == "default\n"
        assert _command("ls", "--ensemble", "default") == "hits\n"
        until_s = time.monotonic() + _PATIENCE_S
        while not all(replica.alive for replica in concoord.status().replicas):
            assert time.monotonic() < until_s, "the dead replica does not come back"
            time.sleep(0.2)
        _say("Ray has started it again")
        losses = [note for note in concoord.status().notes if note.startswith("With Ray")]
        assert not losses, losses
    finally:
        _command("shutdown", "--yes")
    assert _command("ls") == ""
    ray.shutdown()


def _call_on_every_path(counter: Any) -> None:
    async def awaited() -> int:
        value: int = await counter.increment.aio()
        return value

    first = counter.increment()
    assert ray.get(counter.increment.remote(), timeout=_PATIENCE_S) == first + 1
    assert asyncio.run(awaited()) == first + 2


def _lock() -> None:
    """Check that a lock is released when the task that holds it ends, though its worker lives on."""

    def hold(lock: Any) -> bool:
        return bool(lock.acquire())

    lock = concoord.Lock.remote()
    with lock:
        assert not lock.acquire(blocking=False)
    holding: Any = ray.remote(hold)
    assert ray.get(holding.remote(lock), timeout=_PATIENCE_S)
    assert lock.acquire(timeout=_PATIENCE_S)


def _command(*arguments: str) -> str:
    """Run ``concoord``, and return its output."""
    command = [str(Path(sys.executable).with_name("concoord")), *arguments]
    address = ray.get_runtime_context().gcs_address
    done = subprocess.run([*command, "--address", address], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, f"concoord {' '.join(arguments)} exits with {done.returncode}: {done.stderr}"
    _say(f"concoord {' '.join(arguments)}")
    return re.sub(r".*\(raylet\).*\n", "", done.stdout)  # Ray prints its warnings in every driver.


def _say(what: str) -> None:
    print(f"{time.perf_counter() - _BEGAN_S:6.1f} s  {what}", flush=True)


_BEGAN_S = time.perf_counter()

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
