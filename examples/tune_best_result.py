"""Share the best result so far among Ray Tune trials, so hopeless ones stop. Needs ``pip install "ray[tune]"``."""

import math
import tempfile
import time

from ray import tune

import concoord_ray as concoord


@concoord.replicated
class Best:
    def __init__(self):
        self.loss, self.config = math.inf, None

    def offer(self, loss, config):
        """Keep the better result, and return its loss. Calls run one at a time, so this needs no lock."""
        if loss < self.loss:
            self.loss, self.config = loss, config
        return self.loss

    @concoord.readonly
    def result(self):
        return self.loss, self.config


def train(config, best):
    for epoch in range(1, 11):
        time.sleep(0.1)
        loss = (config["x"] - 3) ** 2 + 1 / epoch
        if loss > best.offer(loss, config) + 2:
            break
    return {"loss": loss, "epochs": epoch}


best = Best.options(name="best-result", get_if_exists=True).remote()
with tempfile.TemporaryDirectory() as folder:
    tune.Tuner(
        tune.with_parameters(train, best=best),
        param_space={"x": tune.grid_search([2, 3, 5, 8])},
        run_config=tune.RunConfig(storage_path=folder),
    ).fit()
print("best:", best.result())
