"""The argument parser of all commands, which refuses the values that a script passes by mistake."""

from __future__ import annotations

import argparse
from typing import Any

from typing_extensions import override

from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.text import BYTE_ORDER_MARK, check_no_carriage_return, trimmed

#: The settings that an empty text turns off.
OPTIONAL_SETTINGS = ("storage", "archive", "failure_domain", "log_to", "log_level")


class CommandParser(argparse.ArgumentParser):
    """Checks the value of each argument that has no ``action`` of its own. So do the parsers of its subcommands."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.register("action", None, _StoreChecked)


class _StoreChecked(argparse.Action):
    """Stores a value, unless it is empty, as from a variable that is not set, or ends in a carriage return."""

    @override
    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        if isinstance(values, list):
            values = [self._checked(value, option_string) for value in values]
        else:
            values = self._checked(values, option_string)
        setattr(namespace, self.dest, values)

    def _checked(self, value: Any, flag: str | None) -> Any:
        if not isinstance(value, str):
            return value
        subject = f"The value of {flag or self.metavar or self.dest}"
        if not trimmed(value):
            raise ConfigurationError(f"{subject} is empty. If it comes from a variable, that is not set.")
        if not trimmed(value).startswith("{"):  # JSON may have any line endings.
            check_no_carriage_return(value, subject)
        return value.removeprefix(BYTE_ORDER_MARK)


def add_negations(parser: argparse.ArgumentParser, *settings: str) -> None:
    """Add the option ``--no-SETTING`` for each of these settings, which makes it empty."""
    for name in settings:
        flag = name.replace("_", "-")
        parser.add_argument(f"--no-{flag}", dest=name, action="store_const", const="", help=f"use no --{flag}")
