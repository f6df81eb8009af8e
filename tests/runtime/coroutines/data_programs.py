"""Generate classes with simple statements and tangled data, for ``test_differential``. ``programs`` does the opposite.

A seed chooses the containers of the primitives, their aliases, the decorators, and the order of the attributes. That
order decides at which value a pickle enters each cycle through a waiting task.
"""

from __future__ import annotations

import random
import re
import textwrap

from tests.runtime.coroutines.programs import N_METHODS

_HEAD = """
import asyncio
import functools
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from types import SimpleNamespace

@dataclass(frozen=True)
class Named:
    queue: object = field(compare=False)
    name: int = 0

class Totals:
    def __init__(self):
        self.rows = []

TOTALS = Totals()
BUCKETS = defaultdict(list)

def counted(method):
    running = 0
    @functools.wraps(method)
    async def wrapper(self, a):
        nonlocal running
        running += 1
        self.note(f"{running} running")
        try:
            return await method(self, a)
        finally:
            running -= 1
    return wrapper

def listed(method):
    calls = []
    async def wrapper(self, a):
        calls.append(entry := [a])
        entry.append(await method(self, a))
        return repr(calls)
    return wrapper

class Generated:
    history = deque([[]])

    def note(self, value):
        self.trace.append(value)
        return value

    def poke(self):
        for index, queue in enumerate(self.queues):
            self.note((index, queue.get_nowait() if queue.full() else queue.put_nowait(len(self.trace))))

    def notify(self, n):
        self.poke()
        self.numbers[n % 3] = self.table["pqr"[n % 3]] = len(self.trace)
        self.note([peek() for peek in self.peeks])

    def seen(self):
        shared = TOTALS.rows, dict(BUCKETS), list(self.history), self.rows, self.box.rows
        return self.trace, self.x, self.box.x, list(vars(self)), repr(shared)

    def __init__(self):
        queues = [asyncio.Queue(1) for _ in range(3)]
        rows = []
"""
_ATTRIBUTES = [
    "self.trace = [0]",
    "self.peeks = []",
    "self.x = 0",
    "self.queues = queues",
    "self.others = <sequence>(queues)",
    "self.numbers = <mutable>([1, 2, 3])",
    "self.table = <mapping>(p=1, q=2, r=3)",
    "self.by_name = <mapping>(zip('pqr', queues))",
    "self.keys = [Named(queue, index) for index, queue in enumerate(queues)]",
    "self.rows = rows",
    "self.box = SimpleNamespace(x=0, rows=rows, queue=queues[<index>], owner=self)",
    "queues[<index>].put_nowait(0)",
]
#: The forms that each mark may stand for.
FORMS = {
    "index": ["0", "1", "2"],
    "mutable": ["list", "deque"],
    "sequence": ["tuple", "<mutable>", "<mutable>"],
    "mapping": ["dict", "OrderedDict"],
    "held": ["self.queues", "self.queues", "self.others", "self.by_name.values()", "<sequence>(self.queues)"],
    "queues": ["<held>", "<held>", "reversed(<held>)", "filter(None, <held>)"],
    "value": ["await self.queues[<index>].get()", "await self.box.queue.get()", "await asyncio.sleep(0, a + 1)"],
    "list": ["self.rows", "self.box.rows", "TOTALS.rows", "BUCKETS[a % 2]", "self.history[0]"],
    "object": ["self", "self.box"],
    "decorator": ["", "@counted\n", "@listed\n", "@counted\n@listed\n"],
    "statement": [
        "for queue in <queues>:\n    await queue.put(a)",
        "self.note([await queue.get() for queue in <queues>])",
        "<object>.__dict__.update(x=<value>)",
        "attributes = vars(<object>)\n<object>.x = <value>\nself.note(attributes['x'])",
        "for index, (first, second) in enumerate(zip(<queues>, <queues>)):\n    await second.put(self.note(index))",
        "for number in self.numbers:\n    self.note((number, <value>))",
        "for item in self.table.items():\n    self.note((item, <value>))",
        "rest = iter(self.others)\nawait next(rest).get()\nself.note(len(list(rest)))",
        "<list>.append(<value>)",
        "known = dict.fromkeys(self.keys)\n<value>\nself.note([key in known for key in self.keys])",
        "self.peeks.append(lambda: a)\na += <value>",
    ],
}


def data_program(seed: int) -> str:
    """Return the text of a module with the class ``Generated``."""
    draw = random.Random(seed)

    def fill(form: str) -> str:
        return re.sub(r"<(\w+)>", lambda mark: fill(draw.choice(FORMS[mark[1]])), form)

    text = _HEAD + textwrap.indent(fill("\n".join(draw.sample(_ATTRIBUTES, len(_ATTRIBUTES)))), " " * 8)
    for number in range(N_METHODS):
        body = textwrap.indent(fill("<statement>\n" * draw.randint(1, 3) + "return self.note(a)"), " " * 4)
        text += textwrap.indent(fill(f"\n\n<decorator>async def method{number}(self, a):\n") + body, " " * 4)
    return text + "\n"
