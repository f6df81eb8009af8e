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
def concoord_local(request: pytest.FixtureRequest) -> Iterator[LocalEnsemble]:  # noqa: DOC101, DOC103
    """Pytest fixture: a fresh in-process ensemble for fast unit tests, without Ray.

    Yields:
        A ``LocalEnsemble``, whose ``advance(seconds)`` moves the clock forward.

    Examples:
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
def concoord_ensemble(_concoord_shared: SharedEnsembles, request: pytest.FixtureRequest) -> Iterator[Ensemble]:  # noqa: DOC101, DOC103
    """Pytest fixture: a real ensemble on Ray, without the objects of earlier tests.

    It is the default ensemble in the test, and in the test's tasks and actors. Pass handles to tasks as arguments,
    because a Ray worker serves many tests, and keeps a handle that it has imported. A module's handle that was created
    with ``ensemble=`` is not rebound.

    Yields:
        The ensemble.

    Examples:
        ```py
        def test_a_task_counts_a_visit(concoord_ensemble):
            count = ray.remote(lambda counter: counter.increment())
            assert ray.get(count.remote(concoord.Counter.remote())) == 1
        ```
    """
    with _concoord_shared.lend(3 if "concoord_faults" in request.fixturenames else 1) as ensemble:
        yield ensemble


@pytest.fixture
def concoord_faults(concoord_ensemble: Ensemble) -> Faults:  # noqa: DOC101, DOC103
    """Pytest fixture: fault injection for ``concoord_ensemble``, which then has three acceptors and three replicas.

    Returns:
        A ``Faults``, with ``kill_leader()``, ``kill_acceptor()`` and ``expire_session()``.

    Examples:
        ```py
        def test_the_count_outlives_the_leader(concoord_faults):
            visits = concoord.Counter.remote(10)
            concoord_faults.kill_leader()
            assert visits.increment() == 11
        ```
    """
    from concoord_ray.testing import Faults  # noqa: PLC0415

    if concoord_ensemble.config.replicas == 1:
        pytest.fail("concoord_faults was requested too late: name it among the test's parameters.")
    return Faults(concoord_ensemble)
