"""``concoord shutdown`` asks before it erases objects."""

from __future__ import annotations

import io

import pytest

import concoord_ray as concoord
from concoord_ray.api.ensembles.ensemble import current_plan
from concoord_ray.api.names import or_default
from tests.cli.conftest import Shell


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def is_running() -> bool:
    return current_plan(or_default()) is not None


def test_without_a_terminal_it_says_what_would_be_lost_and_needs_yes(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    concoord.Lock.options(name="books").remote().acquire()
    for number in range(11):
        concoord.Counter.options(name=f"hits {number}").remote()
    for flags in ((), ("--force",)):
        exit_code, output, errors = shell("shutdown", *flags)
        assert (exit_code, output, is_running()) == (2, "", True)
        assert "erases 12 objects: 'books', 'hits 0', " in errors
        assert "'hits 8' and 2 more. Held or waited for right now: 1. Nothing was stopped." in errors
    assert (shell("shutdown", "--yes")[0], is_running()) == (0, False)


@pytest.mark.parametrize(("answer", "is_stopped"), [("y\n", True), ("Yes\n", True), ("\n", False), ("", False)])
def test_on_a_terminal_it_asks(shell: Shell, monkeypatch: pytest.MonkeyPatch, answer: str, *, is_stopped: bool) -> None:
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    concoord.Counter.options(name="hits").remote()
    exit_code, _, errors = shell("shutdown")
    assert "erases 1 object: 'hits'." in errors
    assert (exit_code, is_running()) == ((0, False) if is_stopped else (1, True))


def test_it_does_not_ask_if_nothing_has_a_name_or_is_held(shell: Shell) -> None:
    _unnamed = concoord.Counter.remote()
    assert (shell("shutdown")[0], is_running()) == (0, False)
