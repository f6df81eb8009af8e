"""A replicated class answers as the plain one does, whenever it is read, restarted or upgraded."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.testing import local
from tests.environments.ordinary_classes import READS, WRITES, program
from tests.runtime.pickling.releases import Load
from tests.support.seeds import SEED

N_SEEDS = int(os.environ.get("CONCOORD_CLASS_SEEDS", "12"))
#: So many calls in a row make the interpreter specialize a method.
WARM_CALLS = 12


@pytest.mark.parametrize("seed", range(SEED, SEED + N_SEEDS))
def test_a_generated_class_answers_as_the_plain_one(seed: int, load: Load, tmp_path: Path) -> None:
    def release(number: int) -> Any:
        folder = tmp_path / str(number)
        folder.mkdir()
        source = program(seed).replace("RELEASE", str(number))
        (folder / "bank.py").write_text(source)
        return load(source, "bank", str(folder), evaluates_annotations=True)

    def compare(method: str, argument: Any) -> None:
        expected = getattr(plain, method)(argument)
        if asyncio.iscoroutine(expected):
            expected = asyncio.run(expected)
        assert getattr(handle, method)(argument) == expected, f"{method} of {module.__file__}"

    draw = random.Random(seed)
    plain = release(0).Account()
    module = release(1)
    # Only such restarts meet a suspended method, but they leave no method warm.
    is_restless = seed % 4 == 3
    with local(restart_every_call=is_restless) as ensemble:
        handle = concoord.replicated(module.Account).remote()
        for step in range(2, 8 if is_restless else 14):
            if draw.random() < 0.7:
                compare(draw.choice(READS), draw.choice([["EUR"], {"EUR": step}, [module.Currency.USD], "EUR"]))
            event = draw.choices(["none", "restart", "upgrade", "forced upgrade"], [4, 5, 1, 1])[0]
            if event == "restart":
                ensemble.restart()
            elif event == "upgrade":
                module = release(step)
                assert concoord.upgrade(handle, module.Account).release() == str(step)
            elif event == "forced upgrade":
                concoord.upgrade(handle, module.Account, force=True)
            method = draw.choice(WRITES)
            for argument in range(1 if is_restless else WARM_CALLS):
                compare(method, step + argument)
        compare("get", [])
