"""A constructor that seeds a global generator for later calls is refused. A seed that its own call uses is not."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

import concoord_ray as concoord

pytestmark = pytest.mark.usefixtures("concoord_local")


def sampler(statements: str, **options: Any) -> Any:
    names: dict[str, Any] = {"__name__": __name__, "random": random, "np": np}
    if "torch" in statements:
        names["torch"] = pytest.importorskip("torch")
    exec(f"class Sampler:\n def __init__(self): {statements}\n def again(self): {statements}", names)
    return concoord.replicated(**options)(names["Sampler"])


@pytest.mark.parametrize(
    ("statements", "advice"),
    [
        ("random.seed(1)", r"random\.Random\(seed\)"),
        ("random.seed('a'); self.own = random.Random(1); self.own.random()", r"random\.Random\(seed\)"),
        ("self.first = random.random(); random.seed(0)", r"random\.Random\(seed\)"),
        ("np.random.seed(42)", "RandomState"),
        ("np.random.seed(0); self.n = np.random.default_rng().random()", "RandomState"),
        ("torch.manual_seed(1)", r"torch\.Generator"),
    ],
)
def test_an_unused_seed_is_refused_and_nothing_is_created(statements: str, advice: str) -> None:
    with pytest.raises(concoord.NotDeterministic, match=f"no effect on later calls.*{advice}"):
        sampler(statements).options(name="sampler").remote()
    assert concoord.list_objects() == []
    with pytest.raises(concoord.NotDeterministic):
        sampler(statements).options(name="samplers").keyed()[1].again()
    sampler(statements, determinism="warn").remote().again()


@pytest.mark.parametrize(
    "statements",
    [
        "pass",
        "random.seed(); np.random.seed()",
        "random.seed(1); self.n = random.random()",
        "random.seed(1); self.n = [random.random() for _ in range(312)]",
        "np.random.seed(1); self.n = np.random.rand(312)",
        "random.seed(1); np.random.seed(1); self.n = np.random.rand()",
        "random.seed(1); np.random.seed(1); self.n = random.gauss(0, 1)",
        "np.random.seed(1); self.state = np.random.get_state()",
        "self.generator = random.Random(1); self.generator.seed(2)",
        "self.weights = torch.zeros(1)",
        "random.seed(1); torch.manual_seed(1); self.weights = torch.rand(624)",
        "np.random.seed(1); torch.manual_seed(1); self.net = torch.nn.Linear(1, 1)",
    ],
)
def test_other_constructors_run(statements: str) -> None:
    sampler(statements).remote().again()
