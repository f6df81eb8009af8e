"""The package's own threads in a user's process."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from concoord_ray.interpreter.background import in_background


def test_background_work_is_dropped_only_if_the_interpreter_is_exiting() -> None:
    with patch("concoord_ray.interpreter.background._thread") as thread:
        thread.start_new_thread.side_effect = [RuntimeError("at interpreter shutdown"), RuntimeError("no more threads")]
        in_background(print)
        with pytest.raises(RuntimeError, match="no more threads"):
            in_background(print)
