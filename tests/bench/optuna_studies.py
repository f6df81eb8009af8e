"""Measure an Optuna study through ``concoord.proxy``, next to the same storage class in a plain Ray actor.

Most of the time goes into ``get_all_trials``, which pickles the whole study for each new trial. Unless that method is
``@readonly``, every replica runs it, and pickles its result.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, latencies, rows

_N_TRIALS = 200


class _ActorStorage:
    """An adapter that forwards each call to an actor, as users write without this package."""

    def __init__(self, cls: type) -> None:
        self._actor: Any = ray.remote(type("Storage", (cls,), {})).remote()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._actor, name)
        return lambda *args, **kwargs: ray.get(method.remote(*args, **kwargs))


def optuna_studies(ensemble: str, rounds: int) -> list[Row]:
    """Measure a study of 200 trials, with the example's subclass and with the library's own class."""
    optuna = import_module("optuna")
    example = import_module("examples.optuna_study")
    optuna.logging.set_verbosity(optuna.logging.WARNING)

    def study(storage: Any, n_trials: int) -> None:
        created = optuna.create_study(storage=storage, sampler=optuna.samplers.TPESampler(seed=1))
        created.optimize(example.objective, n_trials=n_trials)
        optuna.delete_study(study_name=created.study_name, storage=storage)

    found = []
    plain = optuna.storages.InMemoryStorage
    for cls, replicated, target in (
        (example.StudyStorage, example.StudyStorage, 1.2),
        (plain, concoord.replicated(plain), 0.0),
    ):
        theirs, ours = f"actor with {cls.__name__}", f"proxy of {cls.__name__}"
        storages = {
            theirs: _ActorStorage(cls),
            ours: concoord.proxy(replicated.options(ensemble=ensemble).remote(), plain),
        }
        for storage in storages.values():
            study(storage, 15)  # A warm-up.
        calls = {name: partial(study, storage, _N_TRIALS) for name, storage in storages.items()}
        found += rows(latencies(calls, rounds=rounds, calls_per_round=1, warm_up=0), theirs, {ours: target})
    return found
