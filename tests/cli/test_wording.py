"""Errors in the shell name its own commands and flags."""

from __future__ import annotations

import argparse
import re

import pytest

from concoord_ray.cli import make_parser, wording
from concoord_ray.cli.wording import for_shell


@pytest.mark.parametrize(
    ("message", "reworded"),
    [
        ("Delete it, or give another as to=.", "Delete it, or give another as --to."),
        ("concoord.list_objects() lists them.", "'concoord ls --name default' lists them."),
        ("at=2026-03-01 is in the future", "--at 2026-03-01 is in the future"),
        ("source='a=b': there is no such file", "--source 'a=b': there is no such file"),
        ("path='/a/b': there is no directory", "The path '/a/b': there is no directory"),
        ("add force=True, or --force.", "add --force."),
        ("concoord.resume(..., discard_calls=True) drops them", "'concoord resume ... --discard-calls' drops them"),
        ("use concoord.upgrade('a b', NewClass)", "use \"concoord upgrade 'a b' -o module.Class\""),
        ("call recover('other', source=...)", "call 'concoord recover --source ... --name other'"),
        ("init(ports=(low, high)).", "'concoord init --ports LOW-HIGH'."),
    ],
)
def test_functions_and_keywords_become_commands_and_flags(message: str, reworded: str) -> None:
    assert for_shell(message, "default") == reworded


@pytest.mark.parametrize(
    "message",
    [
        "The backup's object is called 'status() to=1'.",
        "Give its class determinism=\"warn\", or Class.options(ensemble='another', force=True).",
        "Call ray.init(), or init(takeover=False).",
    ],
)
def test_names_and_what_the_shell_lacks_stay_as_they_are(message: str) -> None:
    assert for_shell(message, "default") == message


def test_advice_is_for_the_ensemble_that_the_command_was_for() -> None:
    assert for_shell("Call shutdown(force=True).", "shop") == "Call 'concoord shutdown --force --name shop'."


def test_every_command_has_the_flags_that_advice_may_give_it() -> None:
    (commands,) = (action for action in make_parser()._actions if isinstance(action, argparse._SubParsersAction))
    for function, keywords in wording._COMMANDS.items():
        arguments = ", ".join(f"{keyword}=1" for keyword in keywords)
        _, command, *words = for_shell(f"{function}({arguments})", "shop").strip("'").split()
        flags = {word for word in words if word.startswith("--")}
        assert flags <= set(re.findall(r"--[\w-]+", commands.choices[command].format_help()))
