"""What a statement does with a value is read alike from the bytecode of every version of Python."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from typing import Any
from unittest.mock import MagicMock

import pytest

from concoord_ray.interpreter.cpython import value_uses

#: Each statement, and the origin, path and method of its change.
CHANGES = """
m[k].append(1)                               | __getitem__ append
m[k].append(len(k) + 1)                      | __getitem__ append
m[k].append([x for x in k if x])             | __getitem__ append
m[k].append(1 if k else {"a": k or 2})       | __getitem__ append
m[k].extend(x for x in k)                    | __getitem__ extend
m[k].sort(key=lambda x: x, reverse=True)     | __getitem__ sort
m[k].update(*k, **{})                        | __getitem__ update
x = m[k].append(f"{k!r:>4}")                 | __getitem__ append
[m[k].append(x) for x in k]                  | __getitem__ append
m.get(k, []).add(1)                          | get add
m.get(key=k).add(1)                          | get add
m[k].pop()                                   | __getitem__ pop
m[k][0] = 5                                  | __getitem__ __setitem__
m[k][k.upper() if k else 0] = 5              | __getitem__ __setitem__
m[k][1:] = k                                 | __getitem__ __setitem__
m[k][k] += 5                                 | __getitem__ __setitem__
del m[k][0]                                  | __getitem__ __delitem__
m[k].n = 1                                   | __getitem__ __setattr__
m[k].n += 1                                  | __getitem__ __setattr__
m[k]["a"].tags.append(1)                     | __getitem__ [] tags append
m[k].setdefault("b", []).append(1)           | __getitem__ setdefault append
m[k].get("b").append(1)                      | __getitem__ [] append
m.items.append(1)                            | items append
m.items[0].n = 1                             | items [] __setattr__
"""
OTHERS = """
v = m[k]; v.append(1)
other[k] = m[k] + [1]
(v := m[k]).append(1)
(v := m[k]).n = 1
x = m[k].pop()
other(m[k].pop())
other(m[k].append)
other.call(m[k].append, k)
m[k].index(1)
m[k].copy().append(1)
(m[k] + [2]).append(1)
other[m[k]] = 1
other[m[k][0]] = 1
other[m[k]] += 1
other[m[k][0]].append(1)
other[0].append(m[k])
other.tags = m[k]
other.n += m[k][0]
other[0], x = m[k], 1
x, other[k] = m[k], 1
x = other[k] = m[k]
x = other.n = m[k]
other.setdefault(k, m[k]).append(1)
[m[k], other][1].append(1)
x = other == m[k] == other
x = m[k] or []
for x in m[k]: other[x] = 1
if m[k]: other[k] = 1
"""
#: The statements that read ``drain()`` to its end, and those that may not.
TO_END = """
x = list(drain())
x = sorted(drain(), key=abs)
other.extend(drain())
x = [*drain()]
a, *b = drain()
other(*drain())
x = [item for item in drain() if item]
x = {item: 1 for item in drain()}
x = sum(item for item in drain())
for item in drain(): other(item) if item else other()
for n, item in enumerate(drain()): other(item)
x = list(m)
g = drain(); x = list(g)
g = drain()\\nother(1)\\nfor item in g: other(item)
g = drain(); x = [item for item in g]
g = iter(m); other.extend(g)
for item in m: other(item)
"""
NOT_TO_END = """
x = next(drain())
x = drain()
g = drain(); x = next(g)
g = drain(); g = k; x = list(g)
g = drain()\\nif not k: x = list(g)
g = drain()\\nfor item in g: break
x = any(item for item in drain())
x = list(zip(k, drain()))
for item in drain(): break
for _ in k:\\n  for item in drain():\\n    if item: break
for item in m: break
x = next(iter(m))
"""


class Probe:
    """Records what the calling line does with each result."""

    def __init__(self) -> None:
        self.seen: list[Any] = []

    def _result(self, *_: object, **__: object) -> Any:
        frame = sys._getframe(1)
        self.seen.append(value_uses.dropped_change(frame.f_code, frame.f_lasti))
        return MagicMock()

    get = __getitem__ = _result
    items = property(_result)

    async def aio(self) -> Any:
        await asyncio.sleep(0)
        frame = sys._getframe(1)
        self.seen.append(value_uses.dropped_change(frame.f_code, frame.f_lasti))
        return MagicMock()

    def drain(self) -> Iterator[int]:
        frame = sys._getframe(1)
        self.seen.append(value_uses.is_read_to_end(frame.f_code, frame.f_lasti, is_operator=False))
        return iter([1, 2])

    def __iter__(self) -> Iterator[int]:
        frame = sys._getframe(1)
        self.seen.append(value_uses.is_read_to_end(frame.f_code, frame.f_lasti, is_operator=True))
        return iter([1, 2])


def seen_in(statement: str) -> list[Any]:
    """Run a statement in a module, and in a function until Python has specialized it."""
    probe = Probe()
    names = {"m": probe, "k": "a", "other": MagicMock(), "drain": probe.drain}
    statement = statement.replace("\\n", "\n")
    exec(statement, dict(names))
    body = statement.replace("\n", "\n    ")
    exec(f"def f(m, k, other):\n    {body}\nfor _ in range(70): f(m, k, other)", names)
    assert len(probe.seen) == 71
    return probe.seen


def summary(found: Any) -> str | None:
    return found and " ".join((found[0], *found[1].path, found[1].method))


@pytest.mark.parametrize("row", CHANGES.strip().splitlines())
def test_a_dropped_change_is_found(row: str) -> None:
    statement, expected = map(str.strip, row.split("|"))
    assert set(map(summary, seen_in(statement))) == {expected}


@pytest.mark.parametrize("statement", OTHERS.strip().splitlines())
def test_other_statements_have_none(statement: str) -> None:
    assert set(seen_in(statement)) == {None}


def test_a_change_is_found_after_an_await_and_around_one() -> None:
    probe = Probe()

    async def main() -> None:
        (await probe.aio()).append(1)
        kept = await probe.aio()
        kept.append(1)
        probe[0].append(await asyncio.sleep(0))

    asyncio.run(main())
    assert list(map(summary, probe.seen)) == ["await append", None, "__getitem__ append"]


@pytest.mark.parametrize("statement", [*TO_END.strip().splitlines(), *NOT_TO_END.strip().splitlines()])
def test_a_line_shows_whether_it_reads_to_the_end(statement: str) -> None:
    assert set(seen_in(statement)) == {statement in TO_END.splitlines()}


def code_of(body: str) -> Any:
    names: dict[str, Any] = {}
    exec("def f(self, x=0):\n    " + body.replace("\n", "\n    "), names)
    return names["f"].__code__


@pytest.mark.parametrize(
    ("body", "is_in_place"),
    [
        ("return self.add(x)", True),
        ("self[x] = 1", True),
        ("if x:\n    self.tags.discard(x)", True),
        ("return None", False),
        ("x.append(self)", False),
        ("return None if x else self", False),
        ("return self.append(x) or self", False),
        ("self.pop()\nreturn self or None", False),
        ("if not self:\n    return None\nself.pop()\nreturn self", False),
    ],
)
def test_a_function_that_only_changes_its_argument(body: str, *, is_in_place: bool) -> None:
    assert value_uses.only_changes_argument(code_of(body)) is is_in_place


@pytest.mark.parametrize(
    ("body", "takes"),
    [
        ("while self.items:\n    yield self.items.popleft()", True),
        ("while self:\n    item = self.pop(0)\n    yield item", True),
        ("queue = self.queues\nwhile queue[x]:\n    yield queue[x].pop()", True),
        ("while self.heap:\n    yield heapq.heappop(self.heap)", True),
        ("stack = [self.root]\nwhile stack:\n    yield stack.pop()", False),
        ("stack = list(self.items)\nwhile stack:\n    yield stack.pop()", False),
        ("self.cache.pop(x, None)\nyield from self.items", False),
    ],
)
def test_a_generator_that_takes_items_from_its_object(body: str, *, takes: bool) -> None:
    assert value_uses.takes_items_from_self(code_of(body)) is takes
