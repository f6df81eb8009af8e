"""Generate classes with async methods from a seed, for ``test_differential``.

The methods append to ``self.trace`` wherever they do anything, so two traces are equal only if the order of evaluation,
of wake-ups and of clean-ups is.
"""

from __future__ import annotations

import random
import sys
import textwrap
from collections.abc import Callable

N_METHODS = 4
HAS_TIMEOUT = sys.version_info >= (3, 11)
#: Whether Python itself crashes on a lookup by name in a comprehension whose variable shadows a closure variable.
CRASHES_ON_LOOKUPS = (3, 13) <= sys.version_info < (3, 13, 3)
_READS_OF_A_NAME = ["{}"] if CRASHES_ON_LOOKUPS else ["eval({!r})", "locals()[{!r}]", "of_caller({!r})"]

_HEAD = '''
import asyncio
import functools
import sys
from asyncio import Event, sleep
from contextlib import aclosing, asynccontextmanager, contextmanager
from contextvars import ContextVar

LEVEL = ContextVar("level", default=0)

async def helper(owner, value):
    await sleep(owner.delay())
    return owner.note(value)

def of_caller(name):
    """Look a variable up as pandas does."""
    return sys._getframe(1).f_locals[name]

def traced(method):
    @functools.wraps(method)
    async def wrapper(self, *args, **kwargs):
        try:
            return await method(self, *args, **kwargs)
        finally:
            self.note("left " + method.__name__)
    return wrapper

class Manager:
    def __init__(self, owner, swallows):
        self.owner, self.swallows = owner, swallows
    def __enter__(self):
        return self.owner.note(1)
    def __exit__(self, kind, error, traceback):
        self.owner.note(f"exit {kind and kind.__name__}")
        return self.swallows and kind is ValueError
    async def __aenter__(self):
        return await self.owner.pause(2)
    async def __aexit__(self, *error):
        await self.owner.pause(3)
        return self.__exit__(*error)

class Countdown:
    def __init__(self, owner):
        self.owner, self.left = owner, 2
    def __aiter__(self):
        return self
    async def __anext__(self):
        self.left -= 1
        if self.left < 0:
            raise StopAsyncIteration
        return await self.owner.pause(self.left)

class Base:
    async def pause(self, value):
        await asyncio.sleep(0)
        return self.note(value)

class Generated(Base):
    def __init__(self):
        self.trace = []
        self.n = self.__hidden = self.state = 1
        self.table = {"p": 1, "q": 2}
        self.event = Event()
        self.lock = asyncio.Lock()
        self.changed = asyncio.Condition()
        self.permits = asyncio.BoundedSemaphore(2)
        self.queues = [asyncio.Queue(1), asyncio.LifoQueue(), asyncio.PriorityQueue(2)]
        self.barrier = asyncio.Barrier(2) if hasattr(asyncio, "Barrier") else None
        self.futures = []
        self.tasks = []

    def note(self, value):
        self.trace.append(value)
        return value

    def delay(self):
        """Return a time that is unlike all others, since asyncio gives no order to timers for one moment."""
        self.state = self.state * 48271 % 2147483647
        return 0.1 + self.state % 90000 / 1e5

    def add(self, *args, **kwargs):
        return self.note(sum(args) + sum(kwargs.values()))

    def failed(self, task):
        self.note("cancelled" if task.cancelled() else type(task.exception()).__name__)

    async def pause(self, value):
        self.__hidden += 1
        return await super().pause(value)

    @contextmanager
    def level(self, value):
        token = LEVEL.set(value)
        try:
            yield self.note(value)
        except ValueError:
            if value % 2:
                raise
        finally:
            self.note(LEVEL.get())
            LEVEL.reset(token)

    def counted(self):
        try:
            yield from self.table.values()
            self.note((yield self.n))
        finally:
            self.note("counted")

    def poke(self):
        self.event.set()
        self.event.clear()
        for future in self.futures:
            if not future.done():
                future.set_result(self.n)
        for queue in self.queues:
            self.note(queue.get_nowait() if queue.full() else queue.put_nowait(self.n % 5))

    async def notify(self, n):
        async with self.changed:
            self.n += 1
            self.changed.notify(n)

    def seen(self):
        return self.trace, self.n, self.__hidden, self.lock.locked(), [queue.qsize() for queue in self.queues]
'''

#: In these forms, <v> is a value, <x> a variable, <c> a coroutine, <k> a constant and <q> a queue.
_COROUTINES = [
    "self.pause(<k>)",
    "helper(self, <k>)",
    "sleep(self.delay(), <k>)",
    "asyncio.sleep(0, result=<k>)",
    "<q>.get()",
    "self.event.wait()",
    "asyncio.wait_for(<c>, self.delay())",
    "asyncio.wait_for(<c>, 0)",
]
_VALUES = [
    *["(await <c>)"] * 5,
    "(<v> + <v>)",
    "(<v> and <v> or <v>)",
    "(<v> if <v> % 2 else <v>)",
    "(<v> < <v> <= <v>)",
    "(not <v>)",
    "self.add(<v>, *[<v>, <v>], key=<v>, **{'other': <v>})",
    "sum({<v>: <v>, **self.table, 'r': <v>}.values())",
    "len(self.note(f'{<v>!r:>3} {self.n} {<v>}'))",
    "sum([5, 6, 7][<v> % 2 : <v> % 4])",
    "(<x> := <v>)",
    "sum([await self.pause(a) for a in range(3) if a != <k>])",
    "len({b: await <c> for b in 'xy'})",
    "sum([c async for c in Countdown(self)])",
    "sum(c + a for c in [<v>])",
    "sum(await asyncio.gather(<c>, <c>))",
    "len(await asyncio.gather(<c>, <c>, return_exceptions=True))",
    "(await asyncio.shield(self.pause(<k>)))",
    "peek()",
    "LEVEL.get()",
    "sum(f() for f in [f for row in ([1], [2]) for f in [lambda: c for c in await sleep(0, row)]])",
]
#: Lookups by name. <m> is the same variable throughout a form, and <e> looks it up.
_LOOKUPS = [
    "<e>",
    "sum([self.note(<e>) for <m> in (5, <m> + 6)])",
    "sum([self.note(<e>) + (lambda: <m> + <e>)() for <m> in (5, 6)])",
    "sum([<e> + await self.pause(<e>) + <e> for <m> in (<e>, 7) if <e> != 1])",
    "sum([self.note(<e>) async for <m> in Countdown(self)])",
    "sum([sum([await self.pause(<e>) for <m> in (<e> + 1, 8)]) + await sleep(0, <e>) for <m> in (<e>, 9)])",
    "sum([await self.pause(sum([<e> for <m> in (<e> + 1, 8)])) + sum(<m> * <e> for _ in 'x') for <m> in (5, 6)])",
    "sum({n: sum([<m> + <e> + n for <m> in (n, 3)]) + <m> + <e> for n in (1, 2)}.values())",
    "sum([(total := <e> + turns) for <m> in (5, 6)]) + total",
]
_VALUES += _LOOKUPS
#: <b> is a block, and <l> the body of a loop.
_STATEMENTS = [
    *["self.note(<v>)", "<x> = <v>"] * 2,
    "<x> += <v>",
    "<x>: int = <v>",
    "a, b = <v>, <v>",
    "self.n += <v>",
    "self.table['pq'[<v> % 2]] += <v>",
    "self.table['pq'[<v> % 2]] = <x> = <v>",
    "await bump()",
    "assert <v> != 1, <v>",
    "if <v> % 3 == 0: raise ValueError(<v>)",
    "if <v> % 3 == 0: return <v>",
    "if <v> % 2:\n<b>\nelif <v>:\n<b>\nelse:\n<b>",
    "for <x> in range(<v> % 3):\n<l>\nelse:\n<b>",
    "for _, (key, <x>) in enumerate(self.table.items()):\n<l>",
    "async for <x> in Countdown(self):\n<l>\nelse:\n<b>",
    "while (turns := turns + 1) < 4 and <v> != 2:\n<l>\nelse:\n<b>",
    "try:\n<b>\nexcept ValueError as error:\n<b>\nelse:\n<b>",
    "try:\n<b>\nexcept asyncio.TimeoutError as late:\n    await <c>\n    self.note(repr(late))\nexcept Exception:\n<b>",
    "try:\n<b>\nexcept BaseException:\n<b>\n    raise",
    "try:\n<b>\nexcept asyncio.CancelledError:\n<b>\nfinally:\n<b>",
    *["try:\n<b>\nfinally:\n<b>"] * 2,
    "with Manager(self, <v> % 2) as <x>:\n<b>",
    "async with Manager(self, <v> % 2) as <x>, Manager(self, False):\n<b>",
    "match <v> % 3:\n    case 0:\n        await <c>\n    case int(c):\n        self.note(await <c> + c)",
    "async with self.lock:\n<b>",
    "LEVEL.set(<v>)",
    *["with self.level(<v>) as <x>:\n<b>", "for <x> in self.counted():\n<l>\nelse:\n<b>"] * 2,
    *["async with self.managed(<v>) as <x>:\n<b>", "async for <x> in self.stream(<v>):\n<l>\nelse:\n<b>"] * 2,
    "async with aclosing(self.stream(<v>)) as stream:\n    <x> = await anext(stream, 0)\n<b>",
    "async with self.permits:\n<b>",
    "async with self.changed:\n    await self.changed.wait_for(lambda: (self.n + a) % 3 == 0)\n<b>",
    "await self.notify(<k>)",
    "await <q>.put(<v> % 7)",
    "self.futures.append(asyncio.Future())\nself.note(await self.futures[-1])",
    "self.futures.append(asyncio.get_running_loop().create_future())\nself.note(await self.futures[0])",
    "asyncio.get_event_loop().call_later(self.delay(), self.note, <v>)",
    "self.tasks.append(asyncio.ensure_future(<c>))\nself.tasks[-1].add_done_callback(self.failed)",
    "if self.tasks: self.tasks.pop(0).cancel()",
    "later = [<c>]\ntry:\n    await self.pause(0)\nfinally:\n    self.note(await later[0])",
    (
        "started = [asyncio.create_task(<c>), asyncio.create_task(<c>)]\n"
        "done, _ = await asyncio.wait(started, timeout=self.delay(), return_when=asyncio.FIRST_COMPLETED)\n"
        "self.note([task in done for task in started])"
    ),
    (
        "for first in asyncio.as_completed([asyncio.create_task(helper(self, n)) for n in range(3)]):\n"
        "    self.note(await first)"
    ),
]
if HAS_TIMEOUT:
    _STATEMENTS += [
        "async with asyncio.timeout(self.delay()):\n<b>",
        "self.note(await self.barrier.wait())",
        "async with asyncio.TaskGroup() as group:\n    group.create_task(<c>)\n<b>",
    ]
_JUMPS = ["if <v> % 2: break", "if <v> % 2: continue"]

_METHOD = """
async def method<n>(self, a, *, b=2):
    c = turns = 0
    peek = lambda: self.note(a + b)
    async def bump():
        nonlocal b
        b += await self.pause(1)
<b>
    return a, b, c
"""


#: Their blocks have no further blocks, so they do not call themselves.
_GENERATORS = [
    ("@asynccontextmanager\nasync def managed", "try:\n<b>\n    yield <v>\nfinally:\n<b>"),
    (
        "async def stream",
        "try:\n    yield <v>\n<b>\n    self.note([<v>, (yield <v>)])\nfinally:\n    await self.pause(0)",
    ),
]


class _Writer:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def fill(self, form: str, depth: int, *, in_loop: bool = False) -> str:
        """Replace each mark in a form by a random text. A greater depth gives a larger one."""
        choose = self._random.choice
        name = choose("abc")
        makers: dict[str, Callable[[], str]] = {
            "v": lambda: self._value(self._random.randrange(3) if "\n" in form or depth > 0 else 0, depth),
            "x": lambda: choose("abc"),
            "m": lambda: name,
            "e": lambda: choose(_READS_OF_A_NAME).format(name),
            "c": lambda: self.fill(choose(_COROUTINES), 0),
            "k": lambda: choose("0123"),
            "q": lambda: f"self.queues[{choose('012')}]",
            "b": lambda: self._block(depth - 1, in_loop=in_loop),
            "l": lambda: self._block(depth - 1, in_loop=True),
        }
        first, *rest = form.split("<")
        for part in rest:
            first += makers[part[0]]() + part[2:] if part[1:2] == ">" else f"<{part}"
        return first

    def _value(self, size: int, depth: int) -> str:
        if size == 0 or depth < -1:
            return self.fill(self._random.choice(["<x>", "self.n", "self.note(<k>)", "(await self.pause(<k>))"]), 0)
        # Python 3.10 allows no quotes in an f-string's fields, and no version allows ``:=`` in a comprehension's items.
        form = self._random.choice(_VALUES)
        return self.fill(form, 0 if "f'" in form or " for " in form else min(depth, 2) - 1)

    def _block(self, depth: int, *, in_loop: bool) -> str:
        forms = [form for form in _STATEMENTS if depth > 0 or "<b>" not in form.replace("<l>", "<b>")]
        forms += _JUMPS * 3 * in_loop
        lines = (
            self.fill(self._random.choice(forms), max(depth, 1) if depth <= 0 else depth, in_loop=in_loop)
            for _ in range(self._random.randint(1, 3))
        )
        return textwrap.indent("\n".join(lines), "    ")


def program(seed: int) -> str:
    """Return the text of a module with the class ``Generated``."""
    writer = _Writer(seed)
    methods = [writer.fill(_METHOD.replace("<n>", str(number)), 3) for number in range(N_METHODS)]
    for head, form in _GENERATORS:
        body = textwrap.indent(writer.fill(form, 1).replace(": return ", ": c = "), "    ")
        methods.append(_METHOD.replace("async def method<n>", head).partition("<b>")[0] + body + "\n")
    methods[0] = "\n@traced" + methods[0]
    return _HEAD + textwrap.indent("".join(methods), "    ")
