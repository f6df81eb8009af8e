"""Which attributes of ``self`` a function may still use. It is suspended in the line with ``here``."""

from __future__ import annotations

import textwrap

import pytest

from concoord_ray.runtime.coroutines.later_uses import uses_after
from concoord_ray.runtime.coroutines.source import AsyncSource


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("self.a()\nawait self.b(here)\nself.c()", "c"),
        ("x = self.a + await here + self.b", "b"),
        ("self.a()\nwhile self.b:\n self.c()\n await here", "b c"),
        ("for x in self.a:\n self.b()\n await here", "b"),
        ("return [await self.a(here) for x in self.b]", "a"),
        ("if self.a:\n await here\n self.b()\nelse:\n self.c()\nself.d()", "b d"),
        ("if self.a:\n return await here\nself.b()", ""),
        ("while x:\n await here\n if x: break\n return\nself.a()", "a"),
        ("try:\n return await here\nexcept E:\n self.a()\nfinally:\n self.b()\nself.c()", "a b c"),
        ("try:\n self.a()\nexcept E:\n await here\nexcept F:\n self.b()\nfinally:\n self.c()", "c"),
        ("self.a()\nasync with here:\n self.b()", "b"),
        ("def f(): self.a()\ndef g(): self.b()\nawait here\nf()", "a"),
        ("await here\nself.a = 1\nself.b += self.a\nif hasattr(self, 'c'): self.c()", "b"),
        ("await self.a(lambda: self.b(), here)", "b"),
        ("await here\nself.__a()", "_Shop__a"),
    ],
)
def test_only_what_can_follow_the_await_counts(body: str, expected: str) -> None:
    text = "async def work(self):\n" + textwrap.indent(body, " ")
    line = text[: text.index("here")].count("\n") + 1
    uses = uses_after(AsyncSource("shop.py", 1, text, "Shop.work", "Shop", (), 0), line)
    assert sorted({use.attribute for use in uses if use.variable == "self"}) == expected.split()
