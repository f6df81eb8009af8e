"""The package replaces nothing in ``threading``, ``asyncio`` or ``concurrent.futures``, and no hook or handler."""

from __future__ import annotations

import contextlib

from tests.integration.drivers import Driver


def test_a_program_that_uses_everything_in_a_local_ensemble_has_patched_nothing() -> None:
    with contextlib.closing(Driver("-m", "tests.integration.unpatched")) as driver:
        assert driver.finish(120) == ["changed: []"]
