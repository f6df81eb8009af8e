"""The page "A service" works word for word in an empty directory. See ``make examples``."""

from __future__ import annotations

import re

import pytest

from tests.integration.drivers import ROOT
from tests.package.test_walk_throughs import Reader, reader  # noqa: F401 (a fixture)

PAGE = (ROOT / "docs" / "service.md").read_text(encoding="utf-8")
_BLOCK = re.compile(r'^```(\w+)(?: title="(.+?)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)
#: A command, with the lines that it prints.
_COMMAND = re.compile(r"^\$ (.+)\n((?:[^$].*\n)*)", re.MULTILINE)


@pytest.mark.timeout(900)
def test_each_command_prints_what_the_page_shows(reader: Reader) -> None:  # noqa: F811
    for language, file_name, text in _BLOCK.findall(PAGE):
        if file_name:
            (reader.home / file_name).write_text(text, encoding="utf-8")
        elif language == "sh":
            reader.type(text).finish(300)
        else:
            for command, shown in _COMMAND.findall(text):
                printed = reader.type(command).finish(300)
                assert [line for line in printed if line in shown.splitlines()] == shown.splitlines(), printed
