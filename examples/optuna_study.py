"""Share an Optuna study among Ray tasks, without a database, and kill the leader. Needs ``pip install optuna``."""

import time
from collections.abc import Container

import optuna
import ray
from optuna.storages import InMemoryStorage
from optuna.trial import FrozenTrial, TrialState

import concoord_ray as concoord
from concoord_ray.testing import Faults

N_TASKS, TRIALS_PER_TASK = 2, 50


@concoord.replicated
class StudyStorage(InMemoryStorage):
    """``InMemoryStorage`` works as it is. Marking its two busiest getters only makes it faster."""

    @concoord.readonly
    def get_trial(self, trial_id: int) -> FrozenTrial:
        return super().get_trial(trial_id)

    @concoord.readonly
    def get_all_trials(
        self, study_id: int, deepcopy: bool = True, states: Container[TrialState] | None = None
    ) -> list[FrozenTrial]:
        # Optuna's own filter updates a cache, which a read must not do. The caller gets a copy in any case.
        trials = super().get_all_trials(study_id, deepcopy=False)
        return [trial for trial in trials if states is None or trial.state in states]


def objective(trial: optuna.Trial) -> float:
    return (trial.suggest_float("x", -10, 10) - 2) ** 2 + trial.suggest_int("y", 0, 5)


@ray.remote
def optimize(storage: InMemoryStorage) -> None:
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    optuna.load_study(study_name="parabola", storage=storage).optimize(objective, n_trials=TRIALS_PER_TASK)


if __name__ == "__main__":
    faults = Faults(concoord.init())
    storage = concoord.proxy(StudyStorage.remote(), InMemoryStorage)
    study = optuna.create_study(study_name="parabola", storage=storage)
    faults.wait_ready()

    tasks = [optimize.remote(storage) for _ in range(N_TASKS)]
    while len(study.trials) < 10 and not ray.wait(tasks, timeout=0)[0]:
        time.sleep(0.05)
    faults.kill_leader()
    print(f"the leader is killed after {len(study.trials)} trials")
    ray.get(tasks)

    complete = study.get_trials(states=[TrialState.COMPLETE])
    print(f"{len(study.trials)} trials, {len(complete)} complete; the best has {study.best_params}")
