"""The command has the exit codes that are recorded as stable."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

import concoord_ray as concoord
from tests.cli.conftest import Shell
from tests.package.test_stable_names import EXIT_CODES


def test_each_case_has_its_recorded_exit_code(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def after(error: type[BaseException]) -> int:
        with mock.patch("concoord_ray.cli.call.connect", side_effect=error), mock.patch("os.dup2"):
            return shell("call", "gpus", "value")[0]

    (tmp_path / "rates.py").write_text("class Old:\n    def get(self): 1 / 0\nclass New(Old):\n    rate = 2\n")
    monkeypatch.syspath_prepend(tmp_path)
    rates = __import__("rates")
    concoord.upgrade(concoord.replicated(name="rate")(rates.Old).remote(), rates.New, release=2)
    concoord.Semaphore.options(name="gpus").remote(0)
    codes = {
        "success": shell("call", "gpus", "value")[0],
        "failure": shell("call", "rate", "get")[0],
        "wrong command line": shell("call", "nothing", "get")[0],
        "later version": shell("upgrade", "rate", "-o", "rates.Old", "--release", "1")[0],
        "busy lock": shell("lock", "gpus", "--timeout", "0", "--", "true")[0],
        "interrupt": after(KeyboardInterrupt),
        "closed pipe": after(BrokenPipeError),
    }
    assert codes == EXIT_CODES
    assert after(concoord.QuorumLost) == EXIT_CODES["failure"]
