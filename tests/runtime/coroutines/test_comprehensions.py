"""A comprehension in a compiled function has a scope of its own, also for code that looks variables up by name."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tests.executor.state_machine.log import Log, calling, error
from tests.runtime.coroutines.programs import CRASHES_ON_LOOKUPS
from tests.runtime.coroutines.test_identities import check
from tests.runtime.pickling.releases import Load

SOURCE = '''
import asyncio, sys

last = limit = "global"

def query(name):
    """Look a variable up as pandas does."""
    frame = sys._getframe(1)
    return (frame.f_globals | dict(frame.f_locals))[name]

async def nap(value):
    return await asyncio.sleep(0.5, value)

def numbers(seen):
    try:
        yield 0
    finally:
        seen.append("closed")

class Table:
    async def run(self):
        global last
        x = __own = total = await nap(10)
        peek = lambda: x
        result = EXPRESSION
        return result, x, query("x"), peek(), __own, total, last

    async def fail(self):
        x, seen = await nap(1), []
        try:
            [1 / x for x in numbers(seen)]
        except ZeroDivisionError as error:
            seen.append("caught")
        return seen
'''


@pytest.fixture
def table(load: Load, tmp_path: Path, expression: str) -> Any:
    source = SOURCE.replace("EXPRESSION", expression)
    (tmp_path / "tables.py").write_text(source)
    return load(source, "tables", str(tmp_path)).Table


@pytest.mark.skipif(CRASHES_ON_LOOKUPS, reason="this patch of Python crashes on the uncompiled method")
@pytest.mark.parametrize(
    "expression",
    [
        "[query('x') for x in (1, 2)]",
        "[(eval('x'), locals()['x'], (lambda: (x, query('x')))()) for x in (1, x)]",
        "[(query('x'), await nap(query('x')), query('x'), peek()) for x in (1, query('x'))]",
        "[(await nap(query('limit')), locals()['limit']) for limit in (1, 2)]",
        "[query('x') for x in await nap([1, 2]) if query('x') > 1]",
        "[[await nap(query('x')) for x in (query('x'), 3)] + [await nap(query('x'))] for x in (1, 2)]",
        "[[(y, query('y'), query('x')) for x in (1, 2)] + [x, query('x')] for y in (3, 4)]",
        "[[query('x') for x in (1, 2)] + [query('x'), await nap(total), query('total')] for x in (3, 4)]",
        "[query('_Table__own') for __own in (1, 2)], [await nap(query('_Table__own')) for __own in 'a']",
        "[(total := total + query('x'), last := x, __own := x) for x in (1, 2)]",
        "[(total := total + await nap(x), last := x, __own := x) for x in (1, 2)]",
        "[(any((total := y) for y in (x, 5)), (lambda: (total := 0))()) for x in (1, 2)]",
        "list(f() for f in [lambda: x for x in (1, 2)])",
        "[await nap(query('last')) for last in (1, 2)]",
    ],
)
def test_a_comprehension_gives_what_it_does_in_python(table: type) -> None:
    check(table, "run")


@pytest.mark.parametrize("expression", ["None"])
def test_an_exception_closes_the_generator_of_a_comprehension_when_python_does(table: type) -> None:
    check(table, "fail")


@pytest.mark.parametrize("expression", ["[1 / x for x in (0,)]", "[1 / await nap(x) for x in (0,)]"])
def test_a_traceback_shows_the_line_in_a_comprehension(expression: str, table: type) -> None:
    log = Log()
    client = log.open()
    client.send(calling(client.create(table), "run"))
    failure = error(next(reply for _ in range(5) for reply in log.pass_time(1)))
    assert re.search(rf"{re.escape(expression)}\nZeroDivisionError", str(failure.__cause__))
