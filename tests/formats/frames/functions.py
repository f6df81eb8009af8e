"""Generate async functions and async generators from a seed, with awaits in every position that the compiler accepts.

Each await is ``stop(N)`` and each plain operand a constant ``N``, with a number that is unique in its function. So a
saved value shows which operand it is.
"""

from __future__ import annotations

import itertools
import random
import re
import textwrap

HEAD = """
import asyncio

#: The number of each ``stop`` that has been reached.
reached = []

def stop(number, *result):
    reached.append(number)
    return asyncio.sleep(0, result[0] if result else number)

def flip():
    return len(reached) % 3 != 0

def first(value, *_, **__):
    return value

async def consume(generator):
    async for _ in generator:
        pass

class Box:
    value = 0

class Manager:
    def __init__(self, number):
        self.number = number
    def __enter__(self):
        return self.number
    def __exit__(self, kind, *_):
        return kind is KeyError
    def __aenter__(self):
        return stop(-1, self.number)
    def __aexit__(self, kind, *_):
        return stop(-2, kind is KeyError)

class Items:
    def __init__(self, number):
        self.number, self.left = number, 2
    def __aiter__(self):
        return self
    def __anext__(self):
        self.left -= 1
        if self.left < 0:
            raise StopAsyncIteration
        return stop(-3, self.number)
"""

#: <n> is a new number, <x> a variable, <v> any value, <w> a value that may await but binds no name, and <t> a test.
_VALUES = [
    "(<v> + <v>)",
    "(-<v>)",
    "(<t> and <v> or <v>)",
    "(<v> and <v> and <v>)",
    "(<v> if <t> else <v>)",
    "(<v> < <v>)",
    "(<v> < <v> <= <v> != <v>)",
    "first(<v>, <v>, key=<v>)",
    "first(<v>, *[<v>, <v>], <v>, **{'other': <v>}, key=<v>)",
    "(await stop(<n>, <v>))",
    "(<v>, <v>, <v>)[1]",
    "[<v>, *(<v>,), <v>][0]",
    "sum({<v>, <v>})",
    "len({<v>: <v>, **{<n>: <v>}, <v>: <v>})",
    "sum([<n>, <n>][<v> % 2 : <v> : <v> or 1])",
    "len(f'{<w>!r:>3} and {<w>:>{<w> % 9}}')",
    "(<v>).real",
    "(<x> := <v>)",
    "(lambda value: value)(<v>)",
    "sum(<x> for <x> in [<w>, <w>])",
    "sum([<w> for a in (<n>, <w>)])",
    "sum([<w> for a in (<n>, <n>) if <w> for b in [<w>] if <w>])",
    "sum([sum([<w> for a in [a, <w>]]) + await stop(<n>) for a in [<w>]])",
    "sum({<w> async for a in Items(<w>)})",
    "len({<w>: <w> for a, b in [(<w>, <n>)]})",
]
_TESTS = ["flip()", "(not flip())", "(await stop(<n>, flip()))", "first(flip(), <v>)"]
#: <b> is a block, and <l> the body of a loop. A line that begins with "?" is optional, with its block.
_SIMPLE = [
    "await stop(<n>)",
    "<v>",
    "<x> = <v>",
    "<x>: int = <v>",
    "<x> += <v>",
    "a, b = <v>, <v>",
    "box.value = <v>",
    "first(box, <v>).value += <v>",
    "table[<v> % 2] = <x> = <v>",
    "table[<v> % 2] -= <v>",
    "assert <t> or <n>",
    "assert <t>, <v>",
    "if <t>: return <v>",
    "if <t>: raise KeyError(<v>)",
    "if <t>: raise ValueError(<v>) from KeyError(<v>)",
]
_COMPOUND = [
    "if <t>:\n<b>\n?elif <t>:\n<b>\n?else:\n<b>",
    "while next(budget, 0):\n<l>\n?else:\n<b>",
    "while await stop(<n>, next(budget, 0)):\n<l>\n?else:\n<b>",
    "while <v> and next(budget, 0):\n<l>\n?else:\n<b>",
    "while True:\n    if not next(budget, 0): break\n<l>",
    "for <x> in (<v>, <n>):\n<l>\n?else:\n<b>",
    "for a, b in enumerate([<v>]):\n<l>\n?else:\n<b>",
    "async for <x> in Items(<v>):\n<l>\n?else:\n<b>",
    "try:\n<b>\nexcept KeyError:\n<b>\n?except (ValueError, OSError) as error:\n<b>\n?else:\n<b>\n?finally:\n<b>",
    "try:\n<b>\nexcept Exception as error:\n<b>\n?finally:\n<b>",
    "try:\n<b>\nexcept:\n<b>\n    raise",
    "try:\n<b>\nfinally:\n<b>",
    "with Manager(<v>):\n<b>",
    "with Manager(<v>) as <x>, Manager(<v>):\n<b>",
    "async with Manager(<v>):\n<b>",
    "async with Manager(<v>) as <x>, Manager(<v>) as box.value:\n<b>",
    "match <v> % 3:\n    case 0 if flip():\n<c>\n    case int(a):\n<c>",
]
_JUMPS = ["if <t>: break", "if <t>: continue"]
_YIELDS = ["yield <v>", "first(<v>, (yield <v>), <v>)"]
_VARIABLES = "a = b = 0\nbox, table, budget = Box(), [0, 0], iter([1, 1, 0, 1, 1])"


class _Writer:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._numbers = itertools.count(100)
        self.is_generator = seed % 4 == 0

    def block(self, depth: int, *, in_loop: bool = False) -> str:
        """Return one or two statements, indented. Their blocks nest ``depth`` more levels."""
        forms = _SIMPLE + _JUMPS * 2 * in_loop + _COMPOUND * 2 * (depth > 0)
        if self.is_generator:
            forms = [form.replace("return <v>", "return") for form in forms] + _YIELDS * 3
        chosen = self._random.choices(forms, k=self._random.randint(1, 2))
        return textwrap.indent("\n".join(self._fill(form, depth, 2, in_loop=in_loop) for form in chosen), "    ")

    def _fill(self, form: str, depth: int, size: int, *, in_loop: bool = False) -> str:
        def replacement(mark: re.Match[str]) -> str:
            match mark[1]:
                case "n":
                    return str(next(self._numbers))
                case "x":
                    return self._random.choice("ab")
                case "v" if size > 0 and self._random.random() < 0.3:
                    return self._fill(self._random.choice(_VALUES), 0, size - 1)
                case "v" | "w":
                    return self._fill(self._random.choice(["<n>", "(await stop(<n>))"]), 0, 0)
                case "t":
                    return self._fill(self._random.choice(_TESTS), 0, size - 1)
                case "c":
                    return textwrap.indent(self.block(depth - 1, in_loop=in_loop), "    ")
            return self.block(depth - 1, in_loop=in_loop or mark[1] == "l")

        form = re.sub(r"\n\?(.*\n<b>)", lambda part: self._random.choice(["", f"\n{part[1]}"]), form)
        return re.sub(r"<(\w)>", replacement, form)


def function(seed: int) -> str:
    """Return the text of the function ``function_SEED``."""
    writer = _Writer(seed)
    ending = "yield a" if writer.is_generator else "return first(a, b, await stop(99))"
    lines = [f"async def function_{seed}():", textwrap.indent(_VARIABLES, "    "), writer.block(2), f"    {ending}"]
    return "\n".join(lines) + "\n"
