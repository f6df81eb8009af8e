"""The advice in errors can be followed in Python and in the shell, and names its ensemble."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.cli.main import main, make_parser
from concoord_ray.errors.advice import advise, advise_take_over, with_ensemble

SOURCE = "".join(path.read_text(encoding="utf-8") for path in Path(concoord.__file__).parent.rglob("*.py"))


def test_advice_has_the_call_and_the_command() -> None:
    assert advise("recover", "shop", source="a b", at=..., archive="", force=True) == (
        "concoord.recover('shop', source='a b', at=..., archive='', force=True) "
        "(or: concoord recover --ensemble shop --source 'a b' --at ... --no-archive --force)"
    )


def test_the_shell_accepts_every_command_that_is_advised() -> None:
    uses = re.findall(r"""advise\(['"](\w+)['"], ([^)]*)\)""", SOURCE)
    assert len(uses) > 20
    parser = make_parser()
    for function, arguments in uses:
        keywords = re.findall(r"(\w+)=(True)?", arguments)
        options: dict[str, Any] = {keyword: bool(is_switch) or "10m ago" for keyword, is_switch in keywords}
        _, _, command = advise(function, "shop", **options).removesuffix(")").partition("(or: concoord ")
        assert parser.parse_args(shlex.split(command)).name == "shop"


def test_the_advice_to_take_over_names_the_ensemble_and_its_archive() -> None:
    call, _, command = advise_take_over("shop", "s3://team").removesuffix(")").partition(" (or: concoord ")
    assert call == "concoord.take_over('shop', archive='s3://team')"
    options = make_parser().parse_args(shlex.split(command))
    assert (options.name, options.archive) == ("shop", "s3://team")


def test_advice_of_the_state_machine_can_be_pasted_once_it_has_its_ensemble() -> None:
    text = with_ensemble("concoord.delete(7, ensemble=ENSEMBLE) (or: concoord delete 7 --ensemble ENSEMBLE)", "shop")
    call, _, command = text.removesuffix(")").partition(" (or: concoord ")
    assert call == "concoord.delete(7, ensemble='shop')"
    assert make_parser().parse_args(shlex.split(command)).name == "shop"
    assert with_ensemble("Set CONCOORD_ENSEMBLE.", "shop") == "Set CONCOORD_ENSEMBLE."


def test_an_error_in_the_shell_begins_with_its_ensemble(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", "--ensemble", "shop", "--timeout", "0"]) == 2
    assert capsys.readouterr().err.startswith("concoord init --ensemble shop: --timeout 0")
