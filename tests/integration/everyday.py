"""Classes as people write them. ``test_everyday_classes.py`` runs each plain and replicated, and compares the answers.

A class is called with ``step(0)``, ``look()``, ``step(1)`` and so on. Where a value is random, the answer says whether
it has stayed the same.
"""

# ruff: noqa: B006, B019, DTZ005, ICN001

import collections
import dataclasses
import datetime
import enum
import functools
import heapq
import io
import random
import secrets
import time
import uuid

import concoord_ray as concoord


class Everyday:
    needs = ()

    def release(self):
        return "first release"

    @concoord.readonly
    def look(self):
        return None


class Events(Everyday):
    def __init__(self):
        self.seen = [], [], []

    def step(self, n):
        for seen, now in zip(self.seen, (time.time(), time.monotonic_ns(), datetime.datetime.now()), strict=True):
            seen.append(now)
        return [sorted(set(each)) == each for each in self.seen]


@functools.cache
def registry():
    return {}


class Registry(Everyday):
    def __init__(self):
        self.mine = registry()

    def step(self, n):
        registry()[n] = len(self.mine)

    @concoord.readonly
    def look(self):
        return registry()


class Plan(enum.Enum):
    FREE = 1


@functools.lru_cache(maxsize=2)
def key_of(user, *, size=8):
    return secrets.token_bytes(size)


class Signer(Everyday):
    """Has keys in each kind of cache. One is evicted."""

    def __init__(self):
        self.made = functools.lru_cache(maxsize=4)(self._make)
        self.all_made = functools.cache(self._make)
        self.first = self._keys()

    def _make(self, *_, **__):
        return uuid.uuid4()

    @functools.cache
    def _own(self, name):
        return random.random()

    def _keys(self):
        return self._own("a"), key_of(Plan.FREE), key_of("ada", size=4), self.made(1, b=2), self.all_made("a")

    def step(self, n):
        if n == 5:
            key_of("bob"), key_of("eve")
        return [old == new for old, new in zip(self.first, self._keys(), strict=True)][:: 1 if n < 5 else 2]


class LazyKey(Everyday):
    @functools.cached_property
    def _key(self):
        return [secrets.token_hex(), key_of("lazy")]

    def step(self, n):
        return n and self._key.append(n)

    @concoord.readonly
    def look(self):
        return self._key[1] == key_of("lazy"), self._key is self._key, self._key[2:]


def counter():
    count = 0

    def following():
        nonlocal count
        count += 1
        return count

    return following, lambda: count


def counted(function):
    @functools.wraps(function)
    def wrapper(*args):
        vars(wrapper)["calls"] += 1
        return function(*args)

    wrapper.calls = 0
    return wrapper


@counted
def remember(item, items=[]):
    items.append(item)
    return items


(following, latest), PARTS = counter(), {"colours": iter(["red", "green", "blue"] * 9)}


class Ids(Everyday):
    """Keeps its numbers anywhere but in its attributes."""

    dice = random.Random(1)

    def step(self, n):
        return following(), latest(), next(PARTS["colours"]), self.dice.random(), remember(n), remember.calls


@dataclasses.dataclass(order=True)
class Task:
    due: int
    tags: collections.Counter = dataclasses.field(default_factory=collections.Counter, compare=False)


class Scheduler(Everyday):
    def __init__(self):
        self.heap, self.log, self.dice = [], io.StringIO(), random.Random(3)
        self.last = collections.deque(maxlen=2)
        self.settings = collections.ChainMap({}, collections.defaultdict(lambda: "unset"))
        self.sizes = iter(range(100))

    def step(self, n):
        heapq.heappush(self.heap, task := Task(self.dice.randrange(100)))
        self.last.append(task)
        self.last[0].tags["seen"] += next(self.sizes)
        print(n, self.settings[n], file=self.log)
        return repr(self.heap), self.log.getvalue()


class Tally(collections.Counter):
    unit = None


class Errors(Everyday):
    def __init__(self):
        self.tally, self.last = Tally(), ValueError("invalid")
        self.tally.unit, self.last.__cause__ = "errors", KeyError("id")

    def step(self, n):
        return self.tally.unit, repr(self.last.__cause__)


class Shape:
    def __new__(cls, size=None):
        return super().__new__(Dot if size is None else cls)


class Dot(Shape):
    pass


class Shapes(Everyday):
    def __init__(self):
        self.shapes = Shape(), Shape(1)

    def step(self, n):
        return [type(each).__name__ for each in self.shapes]


class Window(Everyday):
    needs = ("numpy",)

    def __init__(self):
        import numpy as np

        self.table, self.generator = np.zeros((3, 4)), np.random.default_rng(1)
        self.row, self.masked = self.table[1], np.ma.masked_less(np.arange(4.0), 1)
        self.rounded = np.vectorize(round, otypes=[int])

    def step(self, n):
        self.row += self.generator.spawn(1)[0].normal(size=4)
        self.masked[n % 4] = n
        return self.table.tolist(), self.masked.tolist(), self.rounded(self.row).tolist()


class Sales(Everyday):
    needs = ("pandas",)

    def __init__(self):
        import pandas as pd

        self.rows = pd.DataFrame({"shop": ["a", "b"], "sold": [1, 2]}, index=pd.date_range("2020", periods=2))
        self.rows.attrs["unit"], self.rows.source = "kg", "till"

    def step(self, n):
        self.rows.loc[self.rows.index[-1] + datetime.timedelta(1)] = ["ab"[n % 2], n]

    @concoord.readonly
    def look(self):
        return self.rows.groupby("shop").sold.sum().to_dict(), self.rows.attrs, self.rows.source


class Frames(Everyday):
    needs = ("polars",)

    def __init__(self):
        import polars as pl

        self.rows = pl.DataFrame({"shop": ["a"], "sold": [1]})

    def step(self, n):
        self.rows = self.rows.vstack(type(self.rows)({"shop": ["ab"[n % 2]], "sold": [n]}))
        return self.rows.group_by("shop").sum().sort("shop").rows()


class Statistics(Everyday):
    needs = ("scipy",)

    def __init__(self):
        from scipy import interpolate, sparse, stats

        self.links, self.curve = sparse.lil_array((9, 9)), interpolate.CubicSpline([0, 1, 9], [0, 1, 4])
        self.points, self.noise = stats.qmc.Halton(2, seed=1), stats.norm(0, 2)
        self.noise.random_state = 5

    def step(self, n):
        self.links[n, 8 - n] = self.curve(n) + self.noise.rvs()
        return self.links.tocsr().sum(), self.points.random().tolist()


class Learner(Everyday):
    needs = ("sklearn",)

    def __init__(self):
        from sklearn import linear_model, preprocessing

        self.scaler, self.model = preprocessing.StandardScaler(), linear_model.SGDClassifier(random_state=0)

    def step(self, n):
        rows = [[n, 1], [-n, 2]]
        return self.model.partial_fit(self.scaler.partial_fit(rows).transform(rows), [0, 1], [0, 1]).coef_.tolist()


class Trainer(Everyday):
    """Has a hook on a parameter, a module and the optimizer, and adds one later."""

    needs = ("torch",)

    def __init__(self):
        import torch

        self.net, self.notes = torch.nn.Linear(1, 1, bias=False), []
        torch.nn.init.ones_(self.net.weight)
        self.clip = self.net.weight.register_hook(lambda grad: grad.clamp(-1, 1))
        self.net.weight.register_post_accumulate_grad_hook(lambda _: self.notes.append("gradient"))
        self.net.register_forward_hook(lambda *_: self.notes.append("forward"))
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.1, momentum=0.5)
        self.optimizer.register_step_post_hook(lambda *_: self.notes.append("step"))
        self.schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.5)

    def step(self, n):
        if n == 4:
            self.clip.remove()
        self.net.register_forward_hook(lambda *_: self.notes.append(n))
        self.optimizer.zero_grad()
        self.loss = 100 * self.net(self.net.weight.new_ones(1)).sum()
        self.loss.backward()
        self.optimizer.step()
        self.schedule.step()
        return self.net.weight.item(), self.notes
