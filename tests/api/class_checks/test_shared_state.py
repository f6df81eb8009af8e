"""The decorator refuses a class whose methods change a class attribute, a default or a global, and no other class."""

from __future__ import annotations

import textwrap
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.api.class_checks.determinism_rules import SHARED_STATE
from concoord_ray.api.class_checks.determinism_scan import findings
from concoord_ray.runtime.context import Inside
from concoord_ray.runtime.methods import method_flags

MODULE = """
import collections, copy, dataclasses, functools, heapq, itertools, logging, random, sys
import concoord_ray as concoord
N, MODEL, ROWS, TABLE, IDS = 0, None, [], {}, itertools.count()
DEFAULTS = {"a": [1], "b": [2]}
CARTS = collections.defaultdict(list)
DICE, LOG = random.Random(), logging.getLogger("cart")
class Registry:
    def __init__(self): self.names = []
    def add(self, name): self.names.append(name)
    def has(self, name): return name in self.names
REGISTRY = Registry()
def put(rows, row): rows.append(row)
def collect(row, *, rows=[]): rows.append(row)
def invoice():
    global N
    N += 1
    return N
def load(*_): return object()
SEEN = set()
def lookup(key): return TABLE.get(key)
def store(key, value): TABLE[key] = value
def load_model():
    global MODEL
    MODEL = load()
def warn_once(text):
    if text in SEEN: return
    SEEN.add(text)
    LOG.warning(text)
class Cache:
    def __init__(self): self.data = {}
    def get(self, key): return self.data.get(key)
    def put(self, key, value): self._set(key, value)
    def _set(self, key, value): self.data[key] = value
CACHE = Cache()
class Cart:
"""


def cart(body: str) -> Any:
    names: dict[str, Any] = {"__name__": __name__}
    exec(MODULE + textwrap.indent(body.replace(" | ", "\n"), "    "), names)
    return names["Cart"]


def changed(body: str) -> list[str]:
    cls = cart(body)
    return [finding.code_text for finding in findings(cls, method_flags(cls)) if finding.rule is SHARED_STATE]


MEMO = "def get(self, x): |  if lookup(x) is None: store(x, load(x)) |  return lookup(x)"
ITEMS = "the class attribute Cart.items"
#: Class bodies, in which " | " separates lines.
REFUSED = {
    "items = [] | def add(self, x): self.items.append(x)": ITEMS,
    "items = {} | def add(self, x, n): self.items[x.name.lower()] = n + 1 if n else 0": ITEMS,
    "items = {} | def add(self, x): self.items[x] += 1": ITEMS,
    "items = {} | def add(self, x): self.items[x] = self.items.get(x, 0) + 1; return self.items[x]": ITEMS,
    "items = [] | def add(self, x): self.items += [x]": ITEMS,
    "items = [] | def add(self, x): rows = self.items; heapq.heappush(rows, x)": ITEMS,
    "items = [] | def add(self, x): put(row=x, rows=self.items)": ITEMS,
    "items = [] | def add(self, xs): [self.items.append(x) for x in xs]": ITEMS,
    "items = [] | async def add(self, x): self.items.append(await x)": ITEMS,
    "items = [] | def add(self, x): |  try: x() |  except KeyError: del self.items[0]": ITEMS,
    "items = [] | @concoord.readonly | def take(self): return self.items.pop()": ITEMS,
    "items = 0 | def __init__(self): Cart.items += 1": ITEMS,
    "items = [] | @classmethod | def add(cls, x): cls.items.append(x)": ITEMS,
    "items = 0 | def add(self): self.__class__.items += 1": ITEMS,
    "items = 0 | def add(self): type(self).items += 1": ITEMS,
    "def add(self, x, seen=[]): seen.append(x)": "the default of seen in add()",
    "def __init__(self, a=[]): self.a = a | def add(self, x): self.a.append(x)": "the default of a in __init__()",
    "def add(self, x): collect(x)": "the default of rows in collect()",
    "def add(self): return invoice()": "the global N",
    "def add(self): return next(IDS)": "the global IDS",
    "def add(self, x): ROWS.append(x)": "the global ROWS",
    "def add(self, x): TABLE.setdefault(x, []).append(x)": "the global TABLE",
    "def add(self, x): CARTS[x].append(x)": "the global CARTS",
    "def add(self, x): DEFAULTS[x].append(x)": "the global DEFAULTS",
    "def add(self, x): REGISTRY.add(x)": "the global REGISTRY",
    "def __init__(self): self.a = DEFAULTS | def add(self, x): self.a[x] = 1": "the global DEFAULTS",
    "def claim(self, x): |  global MODEL |  if MODEL is None: MODEL = x": "the global MODEL",
    "def add(self, x): |  if x not in TABLE: TABLE[x] = load(x)": "the global TABLE",
    "def add(self, x): |  if x not in TABLE: TABLE[x] = list(x) |  TABLE[x].append(x)": "the global TABLE",
    "def add(self, x): |  if x not in TABLE: TABLE[x] = {'n': 0} |  return TABLE[x]": "the global TABLE",
    "def add(self, x): |  if x not in TABLE: TABLE[x] = load() |  TABLE[x].deposit(1)": "the global TABLE",
    "def add(self, x, y): return TABLE.setdefault(x, y)": "the global TABLE",
    "def add(self, x): |  if not TABLE: TABLE.update(load(x))": "the global TABLE",
    "def add(self, x): |  if not ROWS: ROWS.extend(load()) |  return ROWS.pop()": "the global ROWS",
    "def add(self): |  global MODEL, N |  if MODEL is None: MODEL = load() |  N += 1": "the global N",
    "def add(self): |  global N |  if N: N = 0 |  N += 1": "the global N",
    "def add(self, x): |  if x in TABLE: return TABLE.pop(x)": "the global TABLE",
    "def add(self, x): store(x, lookup(x) + 1); return lookup(x)": "the global TABLE",
    "def add(self, x): n = (lookup(x) or 0) + 1; store(x, n); return n": "the global TABLE",
    "def add(self, x): n = int(TABLE.get(x, 0)) + 1; TABLE[x] = n; return n": "the global TABLE",
    "def add(self, x): |  n = lookup(x) |  if n is None: n = 0 |  n += 1; store(x, n); return n": "the global TABLE",
    "def add(self, x): n = CACHE.get(x) or 0; CACHE.put(x, n + 1); return n + 1": "the global CACHE",
    "def add(self, x): |  if lookup(x) is None: store(x, len(TABLE)) |  return lookup(x)": "the global TABLE",
    "def add(self, x, y): |  if lookup(x) is None: store(x, y) |  return lookup(x)": "the global TABLE",
    "def add(self, x): |  if lookup(x) is None: store(x, list(x)) |  lookup(x).append(x)": "the global TABLE",
    "def add(self, x, y): CACHE.put(x, y) | def get(self, x): return CACHE.get(x)": "the global CACHE",
    MEMO + " | def add(self, x, y): store(x, y)": "the global TABLE",
    "def reload(self): load_model()": "the global MODEL",
    "def forget(self): TABLE.clear()": "the global TABLE",
    "def add(self, x, y): |  if x not in TABLE: TABLE[x] = x, y |  return TABLE[x]": "the global TABLE",
    "def add(self, x): TABLE[x] = TABLE[x][0] + 1, load(x); return TABLE[x]": "the global TABLE",
    "def add(self, x): |  if x in SEEN: return False |  SEEN.add(x); LOG.warning(x); return True": "the global SEEN",
    "def add(self, x): |  if x in SEEN: raise KeyError |  SEEN.add(x); LOG.warning(x)": "the global SEEN",
    "def add(self, x): |  if x not in SEEN: SEEN.add(x); LOG.warning(x); self.alert(x)": "the global SEEN",
    "def add(self, x): |  if x in SEEN: LOG.warning(x) |  else: SEEN.add(x)": "the global SEEN",
    "def add(self, x): |  if x not in SEEN: SEEN.add(x); LOG.info(x)": "the global SEEN",
}
ACCEPTED = [
    "items = [] | def __init__(self): self.items = [] | def add(self, x): self.items.append(x)",
    "items = [] | def reset(self): self.items = [] | def add(self, x): self.items.append(x)",
    "items = [] | def __init__(self, **kw): self.__dict__.update(kw) | def add(self, x): self.items.append(x)",
    "items = [] | def add(self, x): self.items = self.items + [x]",
    "items = () | def add(self, x): self.items += (x,)",
    "count = 0 | def add(self): self.count += 1",
    "items = [1] | def add(self, x): rows = self.items[:]; rows.append(x); return rows",
    "items = [1] | def add(self, x): x.append(self.items); x[self.items[0]] = self.items; x.y = self.items",
    "def __init__(self, a=[]): self.a = list(a) | def add(self, x): self.a.append(x)",
    "def __init__(self, a=[]): self.a = a or [] | def add(self, x): self.a.append(x)",
    "def __init__(self, a=[]): self.a = a | def size(self): return len(self.a)",
    "def add(self, x, seen=[]): seen = seen.copy(); seen.append(x)",
    "def add(self, x): collect(x, rows=[])",
    "def add(self, x): collect(*x, **x)",
    "def __init__(self): self.a = copy.deepcopy(DEFAULTS) | def add(self, x): self.a[x].append(1)",
    "def __init__(self): self.a = DEFAULTS | def add(self, x): self.a = dict(self.a); self.a[x] = 1",
    "def __init__(self): self.r = Registry() | def add(self, x): self.r.add(x); return REGISTRY.has(x)",
    "def add(self, x): total = DEFAULTS['a'][0]; total += x; return {**DEFAULTS, x: CARTS.get(x)}.pop(x)",
    "def add(self, x): ROWS = []; ROWS.append(x); return next(iter(DEFAULTS))",
    "def add(self, x): |  for row in DEFAULTS: x.append(row)",
    "def add(self, x): sys.path.append(x); LOG.propagate = False; return DICE.random()",
    "def model(self): |  global MODEL |  if MODEL is None: MODEL = load() |  return MODEL",
    "def model(self, x): |  if x not in TABLE: TABLE[x] = load(x) |  return TABLE[x]",
    "def model(self, x): |  m = TABLE.get(x) |  if m is None: m = TABLE[x] = load(x) |  return m",
    "def fib(self, n, m={}): |  if n not in m: m[n] = self.fib(n - 1) + self.fib(n - 2) |  return m[n]",
    "def matches(self, x): |  if x not in TABLE: TABLE[x] = load(x) |  return bool(TABLE[x].match(x))",
    "def add(self, x): |  if x not in TABLE: TABLE[x] = load(x) |  self.total += TABLE[x]",
    "def add(self, x): |  m = TABLE.get(x) |  if m is None: m = TABLE[x] = load(x) |  self.rows.append(m)",
    "def squares(self, n): |  if n not in TABLE: TABLE[n] = [i * i for i in range(n)] |  return TABLE[n]",
    "def label(self, n): |  if n not in TABLE: TABLE[n] = f'No. {n}' |  return TABLE[n]",
    "def model(self, x): return TABLE.setdefault(x, load(x))",
    "def get(self, x): |  if len(TABLE) > 9: TABLE.clear() |  if x not in TABLE: TABLE[x] = load(x) |  return TABLE[x]",
    "def get(self, x): |  if x not in TABLE: del TABLE[next(iter(TABLE))]; TABLE[x] = load(x) |  return TABLE[x]",
    "def predict(self, x): |  global MODEL, N |  if MODEL is None: MODEL = load(); N = load() |  return MODEL(N(x))",
    "m = None | def predict(self, x): |  if self.m is None: Cart.m = load() |  return self.m(x)",
    "def predict(self, x): |  if not hasattr(Cart, 'm'): Cart.m = load() |  return self.m(x)",
    "def rate(self, x): |  if not TABLE: TABLE.update(load('rates')) |  return TABLE[x]",
    "def rate(self, x): |  if not TABLE: |   for row in load(): TABLE[row.name] = row |  return TABLE[x]",
    "def rate(self, x): |  global N |  if not N: ROWS.extend(load()); N = 1 |  return ROWS[x]",
    "def run(self, x): |  if 'm' not in TABLE: TABLE['m'] = load() |  self.y = TABLE['m'].predict(x)",
    "def get(self, x): m = TABLE[x] = TABLE.get(x) or load(x); return m",
    "def get(self, x): |  m = lookup(x) |  if m is None: m = load(x); m += 1 |  store(x, m); return m",
    "def get(self, x): |  if x in TABLE: return TABLE[x] |  TABLE[x] = load(x) + 1; return TABLE[x]",
    "def get(self, x): |  try: m = TABLE[x] |  except KeyError: m = TABLE[x] = load(x) + 1 |  return m",
    "def get(self, x): |  if lookup(x) is None: store(x, load(x) + 1) |  return lookup(x)",
    "def _put(s, x): TABLE[x] = load(x) + 1 | def get(s, x): |  if x not in TABLE: s._put(x) |  return TABLE[x]",
    "def get(self, x): |  if len(TABLE) > 9: TABLE.clear() |  if x not in TABLE: TABLE[x] = len(x) |  return TABLE[x]",
    MEMO,
    MEMO + " | def forget(self, x): TABLE.pop(x, None) | def forget_all(self): TABLE.clear()",
    "def get(self, x): |  m = CACHE.get(x) |  if m is None: m = load(x); CACHE.put(value=m, key=x) |  return m",
    "m = {} | def _put(s, x): s.m[x] = load(x) | def get(s, x): |  if x not in s.m: s._put(x) |  return s.m[x]",
    "def predict(self, x): |  if MODEL is None: load_model() |  return MODEL(x)",
    "def get(self): |  if MODEL is None: load_model() | def unload(self): |  global MODEL |  MODEL = None",
    "def get(self, x): |  if x not in TABLE: TABLE[x] = load(x), x[1:] |  first, _ = TABLE[x] |  return first",
    "def add(self, x): warn_once(f'old {x}'); self.rows.append(x)",
    "def add(self, x): |  if x not in SEEN: SEEN.add(x); LOG.warning('%s', repr(x)) |  self.rows.append(x); return x",
    "def add(self, xs): |  for x in xs: |   if x.is_old and x not in SEEN: LOG.warning(x); SEEN.add(x)",
]


@pytest.mark.parametrize("body", REFUSED)
def test_a_change_of_a_shared_value_is_found(body: str) -> None:
    assert changed(body) == [REFUSED[body]]


@pytest.mark.parametrize("body", ACCEPTED)
def test_nothing_is_found_in_correct_code(body: str) -> None:
    assert changed(body) == []


def test_the_decorator_refuses_unless_the_class_opts_out_or_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    body = next(iter(REFUSED))
    with pytest.raises(
        concoord.NotDeterministic, match=rf'(?s)Cart\.add changes.*{ITEMS}.*__init__.*determinism="warn"'
    ):
        concoord.replicated(cart(body))
    with pytest.warns(concoord.NondeterminismWarning, match=ITEMS):
        concoord.replicated(determinism="warn")(cart(body))
    monkeypatch.setattr(Inside, "is_executor", True)
    concoord.replicated(cart(body))
