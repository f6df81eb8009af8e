"""Generate an ordinary class from a seed, for ``test_same_answers``.

A seed chooses how the object and its helpers keep their attributes, and the statements of its methods. Both are what
versions of Python implement differently.
"""

from __future__ import annotations

import random
import re
import sys
import textwrap

WRITES = "plain0", "plain1", "waiting0", "waiting1", "waiting2"
READS = "get", "get_cached", "get_later"

_MODULE = """
import asyncio
import collections
import copy
import dataclasses
import enum
import functools
import itertools
import time
import types
import typing

import attrs
import pydantic

import concoord_ray as concoord

P = typing.ParamSpec("P")
T = typing.TypeVar("T")
Cents = typing.NewType("Cents", int)
<aliases>

def counted(method: typing.Callable[P, T]) -> typing.Callable[P, T]:
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        args[0].balance += 1
        return method(*args, **kwargs)
    return wrapper

class Currency(enum.Enum):
    EUR = 1
    USD = 2

class Plain:
    def __init__(self, n):
        self.n = n

class Slotted:
    __slots__ = ("n",)
    def __init__(self, n):
        self.n = n

class Box(Plain, typing.Generic[T]):
    pass

class Viewed(Plain):
    def __init__(self, n):
        super().__init__(n)
        self.fields = vars(self)

class Saving(Plain):
    def __getstate__(self):
        return dict(self.__dict__)
    def __setstate__(self, state):
        self.__dict__.update(state)

@dataclasses.dataclass(slots=<bool>)
class Record:
    n: Cents

@attrs.define(slots=<bool>)
class Defined:
    n: int

class Model(pydantic.BaseModel):
    n: Amount

@functools.cache
def rate(name):
    return len(name)

def numbers(n):
    yield from range(n % 4)

async def total(values):
    result = 0
    for value in values:
        result += await asyncio.sleep(0, value)
    return result

class Account(<base>):
    unused_ids = itertools.count(5)

    def __init__(self):
        self.balance = 100
        self.first = <helper>(n=1)
        self.second = <helper>(n=2)
        self.same = self.first
        self.rows = collections.deque([1, 2], maxlen=4)
        self.seen = set()
        self.ids = itertools.count()
        self.turns = <turns>
        self.lock = asyncio.Lock()
        for number in range(<width>):
            setattr(self, f"field{number}", number)

    def release(self):
        return "RELEASE"

    @counted
    def charge(self, amount: Amount, note: Json = None) -> Amount:
        return Cents(amount + self.balance)

    def pair(self, note: Json, amount: Amount) -> Pair[int]:
        return amount, self.balance

    @concoord.readonly
    def get(self, names):
        counts = {name: value for name, value in vars(self).items() if type(value) is int}
        return len(names), self.balance, counts, self.first.n, self.second.n, list(self.rows), list(self.seen)

    @concoord.readonly
    def get_cached(self, names):
        return self.balance * rate(str(names))

    @concoord.readonly
    async def get_later(self, names):
        return [self.balance for _ in names]
"""
_ALIASES = "Amount = int\nJson = typing.Any\nPair = tuple[T, T]"
if sys.version_info >= (3, 12):
    _ALIASES = "type Amount = int\ntype Json = int | None | list[Json]\ntype Pair[U] = tuple[U, U]"

#: The texts for each mark. <v> is a value, <w> one that may wait, and <x> a variable.
_CHOICES = {
    "aliases": [_ALIASES],
    "bool": ["True", "False"],
    "base": ["", "", "Plain", "Slotted", "Saving", "typing.Generic[T]"],
    "width": ["0", "0", "5", "40"],  # An instance has room for 30 attributes inside it.
    "helper": "Plain Slotted Box[int] Viewed Saving Record Defined Model types.SimpleNamespace".split(),  # noqa: SIM905
    "turns": ["iter([3, 4] * 50)", "reversed([5, 6] * 50)", "iter(collections.deque(range(99)))"]
    + ["itertools.cycle([1, 2, 3])", "itertools.chain([1], itertools.repeat(2))"] * (sys.version_info < (3, 14)),
    "x": ["a", "b", "c"],
    "place": ["self.balance", "self.first.n", "self.second.n", "self.same.n", "vars(self)['balance']", "<x>"],
    "v": [
        *["<x>", "<place>"] * 4,
        "next(self.ids)",
        "next(self.turns, 0)",
        "self.charge(<x>)",
        "copy.copy(self.second).n",
        "int(time.time() > 0)",
        "sum([<x> + <x> for <x> in self.rows])",
        "sum([f() for f in [lambda: a + b + c for <x> in self.rows]])",
        "sum([sum(a + b + c for _ in 'xy') for <x> in range(3)])",
        "sum({<x>: max(self.rows, key=lambda row: row * <x> % 5) for <x>, <x> in enumerate(self.rows)}.values())",
        "sum([sum([(lambda: <x>)() for <x> in (<x>, 1)]) for <x> in (<x>, 2)])",
    ],
    "w": [
        *["<v>", "await asyncio.sleep(0, <v>)"] * 2,
        "await total(numbers(<x>))",
        "await asyncio.create_task(total(numbers(<x>)))",
        "sum([await asyncio.sleep(0, <x>) for <x> in list(self.rows)])",
    ],
}
_STATEMENTS = [
    *["<place> += (<w>) % 7", "<x> = (<w>) % 11"] * 3,
    "self.rows.append((<w>) % 13)",
    "self.seen ^= {(<w>) % 64}",
    "vars(self).update(extra=(<w>) % 5)",
    "vars(self).pop('extra', None)",
    "self.second = <helper>(n=(<w>) % 9)",
    "for <x> in list(self.rows):\n    <place> += (<w>) % 3",
    "try:\n    <x> = 6 // ((<w>) % 2)\nexcept ZeroDivisionError:\n    <place> += 1",
]


def program(seed: int) -> str:
    """Return the text of a module with the class ``Account``."""
    draw = random.Random(seed)
    text = _MODULE
    for name in WRITES:
        lines = ["b, c = 1, 2", *draw.choices(_STATEMENTS, k=4), "self.balance += 10", "return a, b, c, self.balance"]
        method = f"def {name}(self, a):\n" + textwrap.indent("\n".join(lines), "    ")
        method = method.replace("<w>", "<v>") if name.startswith("plain") else f"async {method}"
        text += f"\n{textwrap.indent(method, '    ')}\n"
    n_marks = 1
    while n_marks:
        text, n_marks = re.subn(r"<(\w+)>", lambda mark: draw.choice(_CHOICES[mark[1]]), text)
    return text
