"""The fixtures that pytest finds wherever this package is installed.

This file is installed as ``pytest_concoord_ray``, so neither the package nor Ray is imported until a test uses one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from concoord_ray.api.ensembles.ensemble import Ensemble
    from concoord_ray.testing import Faults, LocalEnsemble
    from concoord_ray.testing.shared_ensembles import SharedEnsembles


@pytest.fixture
def concoord_local(request: pytest.FixtureRequest) -> Iterator[LocalEnsemble]:
    """A new ensemble in the test's own process, without Ray. ``advance(seconds)`` skips time on its clock.

    ```py
    def test_a_visit_is_counted(concoord_local):
        assert concoord.Counter.remote().increment() == 1
    ```
    """
    from concoord_ray.testing import local  # noqa: PLC0415

    if "concoord_ensemble" in request.fixturenames:
        pytest.fail("concoord_local would hide the ensemble of concoord_ensemble or concoord_faults: use one of them.")
    with local() as ensemble:
        yield ensemble


@pytest.fixture(scope="session")
def _concoord_shared() -> Iterator[SharedEnsembles]:
    from concoord_ray.testing.shared_ensembles import SharedEnsembles  # noqa: PLC0415

    with contextlib.closing(SharedEnsembles()) as shared:
        yield shared


@pytest.fixture
def concoord_ensemble(_concoord_shared: SharedEnsembles, request: pytest.FixtureRequest) -> Iterator[Ensemble]:
    """An ensemble on Ray, without earlier tests' objects. It is the default in the test and its tasks and actors.

    ```py
    def test_a_task_counts_a_visit(concoord_ensemble):
        count = ray.remote(lambda counter: counter.increment())
        assert ray.get(count.remote(concoord.Counter.remote())) == 1
    ```
    """
    with _concoord_shared.lend(3 if "concoord_faults" in request.fixturenames else 1) as ensemble:
        yield ensemble


@pytest.fixture
def concoord_faults(concoord_ensemble: Ensemble) -> Faults:
    """Faults to inject into ``concoord_ensemble``: ``kill_leader()``, ``kill_acceptor()``, ``expire_session()``.

    ```py
    def test_the_count_outlives_the_leader(concoord_faults):
        visits = concoord.Counter.remote(10)
        concoord_faults.kill_leader()
        assert visits.increment() == 11
    ```

    With this fixture, that ensemble has three acceptors and three replicas.
    """
    from concoord_ray.testing import Faults  # noqa: PLC0415

    if concoord_ensemble.config.replicas == 1:
        pytest.fail("concoord_faults was requested too late: name it among the test's parameters.")
    return Faults(concoord_ensemble)
