"""Each program in ``programs.py`` has the same outcome in a local ensemble as on Ray.

``tests/integration/calls/test_local_programs.py`` is the half that needs Ray.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray.testing import clock
from tests.testing.lock_programs import PROGRAMS
from tests.testing.programs import LONG_S


@pytest.mark.timeout(LONG_S)
@pytest.mark.usefixtures("concoord_local")
@pytest.mark.parametrize(("program", "expected"), PROGRAMS)
def test_outcome_in_a_local_ensemble(
    program: Callable[[], Any], expected: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock, "_POLLING_NS", 10**7)
    is_over = threading.Event()
    threading.Thread(target=is_over.wait, daemon=True).start()  # Most processes have some unrelated thread.
    try:
        assert program() == expected
    finally:
        is_over.set()
