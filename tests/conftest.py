"""Settings for every test."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest
from hypothesis import settings

from tests.pickling.releases import Load, loader

# An example's duration depends more on the machine's other work than on the code.
settings.register_profile("untimed", deadline=None)
settings.load_profile("untimed")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # As in a background job of a shell. All processes that the tests start would ignore Ctrl-C and ray.cancel too.
    signal.signal(signal.SIGINT, signal.default_int_handler)

#: Number of seeds that `make test` runs of a test with a ``seed`` parameter; tests of the others are marked `slow`.
QUICK_SEEDS = 2


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Let one process run all tests that need Ray, since they share a cluster, and start slow tests first."""
    for item in items:
        if item.get_closest_marker("ray") is not None:
            item.add_marker(pytest.mark.xdist_group("ray"))
        parametrized = getattr(item, "callspec", None)
        if parametrized is not None and parametrized.params.get("seed", 0) >= QUICK_SEEDS:
            item.add_marker(pytest.mark.slow)
    if hasattr(config, "workerinput"):  # One of several processes: short tests at the end let them finish together.
        items.sort(key=lambda item: item.get_closest_marker("slow") is None)


@pytest.fixture
def load() -> Iterator[Load]:
    """Return a function that loads a release of a user's module."""
    with loader() as load:
        yield load
