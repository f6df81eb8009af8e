"""Measure a case with the working tree, with the last release and with a plain actor, in alternating rounds.

Each release has a driver process of its own, and usually a Ray of its own too. A driver imports the present tests, so
the module of a case may use only names that both releases have.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import ray

from concoord_ray.protocol.version_compatibility import LAST_RELEASE
from tests.bench.measure import Samples
from tests.support.releases import unpack_release

T = TypeVar("T")
_ROOT = Path(__file__).resolve().parents[2]


class Driver:
    """A process that imports the package from ``folder``, as do the Ray processes that it starts."""

    def __init__(self, name: str, folder: str) -> None:
        self.name = name
        self.folder = folder
        # A function would be unpickled, and so import the package, before it could change the path.
        enter = f"import os, sys; os.chdir({folder!r}); sys.path.insert(0, {folder!r})"
        self._pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=exec, initargs=(enter,))
        self.run(_check_package, folder)

    def run(self, function: Callable[..., T], *arguments: Any, **keywords: Any) -> T:
        """Call a module's function in this process. It may keep handles for later calls, as by ``functools.cache``."""
        return self._pool.submit(function, *arguments, **keywords).result(timeout=600)

    def close(self) -> None:
        """End the process, and its Ray."""
        self.run(_stop_ray)
        self._pool.shutdown()


def _package_folder() -> str:
    return str(Path(sys.modules["concoord_ray"].__path__[0]).parent)


def _check_package(folder: str) -> None:
    assert _package_folder() == folder, "the main module has imported the package"
    os.environ["PYTHONPATH"] = folder


def start_ray() -> None:
    """Start a Ray of one node."""
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    assert ray.get(ray.remote(_package_folder).remote()) == _package_folder()


def join_ray(address: str) -> None:
    """Connect to a running Ray, whose workers then import this driver's release."""
    ray.init(address, log_to_driver=False, runtime_env={"env_vars": {"PYTHONPATH": _package_folder()}})
    assert ray.get(ray.remote(num_cpus=0)(_package_folder).remote()) == _package_folder()


def _stop_ray() -> None:
    ray.shutdown()


@contextmanager
def drivers() -> Iterator[tuple[Driver, Driver]]:
    """Yield the drivers of the working tree and of the last release. Neither has started Ray yet.

    The main module must be a package's ``__main__``: a spawned process imports any other, and with it this release.
    """
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        # The state machine's test helpers use private names, so the last release brings its own.
        unpack_release(LAST_RELEASE, Path(folder), "tests/executor")
        for part in Path(_ROOT, "tests").iterdir():
            if part.name != "executor":
                Path(folder, "tests", part.name).symlink_to(part)
        both = Driver("now", str(_ROOT)), Driver(LAST_RELEASE, folder)
        try:
            yield both
        finally:
            for driver in both:
                driver.close()


def compare(
    both: tuple[Driver, Driver], case: Callable[..., Mapping[str, list[float]]], rounds: int, *, has_actor: bool = True
) -> dict[str, dict[str, Samples]]:
    """Run ``case(is_actor=...)`` in turns, after a round of warm-up. It returns lists of seconds, by measure.

    Return the samples by measure, and then by "now", the last release's number, and "actor".
    """
    sides = [(driver.name, driver, False) for driver in both] + [("actor", both[0], True)] * has_actor
    found: dict[str, dict[str, Samples]] = {}
    for round_ in range(1 + rounds):
        for name, driver, is_actor in sides:
            for measure, times_s in driver.run(case, is_actor=is_actor).items():
                if round_:
                    found.setdefault(measure, {}).setdefault(name, Samples()).rounds.append(times_s)
    return found


def print_comparison(title: str, found: Mapping[str, Mapping[str, Samples]]) -> None:
    """Print each measure's medians, and the ratios of now to the others: the median, lowest and highest round's."""
    print(title)
    for measure, sides in found.items():
        medians = ", ".join(f"{name} {samples.quantile(0.5) * 1e3:.2f}" for name, samples in sides.items())
        ratios = [
            "now / {0}: {2:.2f} ({1:.2f} to {3:.2f})".format(name, *sides["now"].ratio_to(samples))
            for name, samples in sides.items()
            if name != "now"
        ]
        print(f"  {measure:28} {medians + ' ms':48}", *ratios, sep="  ", flush=True)
