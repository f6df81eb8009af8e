"""Programs that were written for Ray: shared values, progress bars, and Ray's own queue."""

from __future__ import annotations

import queue
import sys
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble
from tests.runtime.pickling.releases import Load

pytestmark = pytest.mark.usefixtures("concoord_local")


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ("def __init__(self, items=[]): self.items = items", "the default or outer variable 'items' of Cart.__init__"),
        ("items = []", "the attribute Cart.items"),
        ("def __init__(self): self.items = EMPTY", "the global 'EMPTY' of the module"),
        ("def __init__(self): self.items = dict(DEFAULTS)['items']", "the global 'DEFAULTS'"),
        ("def __init__(self): self.items = SETTINGS.items", "the global 'SETTINGS'"),
    ],
)
def test_the_call_that_changes_a_shared_value_gets_one_warning(
    load: Load, concoord_local: LocalEnsemble, capsys: pytest.CaptureFixture[str], body: str, named: str
) -> None:
    module = load(f"""
class Settings:
    def __init__(self): self.items = []
EMPTY, DEFAULTS, SETTINGS = [], {{"items": []}}, Settings()
class Cart:
    {body}
    def count(self): return len(self.items)
    def add(self): self.items.append(1)
""")
    cart: Any = concoord.replicated(determinism="ignore")(module.Cart)
    first, second = cart.remote(), cart.remote()
    assert first.count() == 0
    assert capsys.readouterr().err == ""
    first.add()
    assert capsys.readouterr().err.startswith(f"(Cart) Warning: a method has changed {named}")
    second.add()
    concoord_local.restart()
    second.add()
    assert capsys.readouterr().err == ""


def test_a_late_change_of_a_shared_value_is_noticed(
    load: Load, concoord_local: LocalEnsemble, capsys: pytest.CaptureFixture[str]
) -> None:
    module = load("class Cart:\n    items = []\n    def add(self, *items): self.items.extend(items)")
    cart = concoord.replicated(determinism="ignore")(module.Cart).remote()
    for _ in range(10):
        cart.add()
    concoord_local.advance(1)
    cart.add("late")
    assert "Cart.items" in capsys.readouterr().err


def test_constants_copies_caches_and_loggers_draw_no_warning(
    load: Load, concoord_local: LocalEnsemble, capsys: pytest.CaptureFixture[str]
) -> None:
    module = load("""
import copy, dataclasses, enum, functools, logging, re
class Size(enum.Flag):
    SMALL = 1
    LARGE = 2
@dataclasses.dataclass
class Line:
    tags: list = dataclasses.field(default_factory=list)
DEFAULTS, PRICES = {"items": []}, {str(n): n for n in range(5000)}
LOGGER, WORD = logging.getLogger("cart"), re.compile("a+")
@functools.cache
def double(n): return [2 * n]
class Cart:
    kinds = {"a", "b"}
    def __init__(self, options={}): self.config = copy.deepcopy(DEFAULTS) | options
    def add(self, n):
        LOGGER.debug("%s %s", WORD.match("a"), Size.SMALL | Size.LARGE)
        self.config["items"].append((Line(), double(n), PRICES[str(n)], "a" in self.kinds))
""")
    cart = concoord.replicated(module.Cart).remote()
    for n in range(4):
        cart.add(n)
        concoord_local.advance(1)
        concoord_local.restart()
    assert capsys.readouterr().err == ""


#: It wraps its stream as a bar of tqdm's does, so it can be pickled, but not unpickled.
_BAR = """
class Wrapper:
    def __init__(self, wrapped): self._wrapped = wrapped
    def __getattr__(self, name): return getattr(self._wrapped, name)
"""


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ("def __init__(self): self.n, self.bar = [1], Wrapper(1)", r"self\.bar \(.*Wrapper\) can be pickled, but not"),
        ("def __init__(self): self.jobs = {'a': [self, Wrapper(1)]}", r"self\.jobs\['a'\]\[1\] \("),
        ("bar = Wrapper(1)", r"the attribute Job\.bar of the module .* is a .*Wrapper, which can be pickled, but not"),
        ("def step(self): return BAR.real", r"the global 'BAR' of the module .*, which Job\.step uses,"),
    ],
)
def test_the_error_names_a_value_that_cannot_be_unpickled(load: Load, body: str, named: str) -> None:
    module = load(f"{_BAR}\nBAR = Wrapper(1)\nclass Job:\n    {body}")
    with pytest.raises(TypeError, match=named):
        concoord.replicated(module.Job).remote()


def test_a_constructor_that_recurses_keeps_its_own_error(load: Load) -> None:
    module = load("class Job:\n    def __init__(self): self.__init__()")
    with pytest.raises(RecursionError):
        concoord.replicated(module.Job).remote()


def test_the_exceptions_of_rays_queue_catch_ours(rays_queue: Any) -> None:
    items: Any = concoord.Queue.remote(1)
    with pytest.raises(rays_queue.Empty):
        items.get_nowait()
    with pytest.raises(rays_queue.Empty):
        ray.get(items.get.remote(block=False))
    items.put(1)
    with pytest.raises(rays_queue.Full):
        items.put(2, timeout=0.01)
    del sys.modules["ray.util.queue"]
    with pytest.raises(queue.Full) as caught:
        items.put_nowait(2)
    assert type(caught.value) is queue.Full


def test_each_method_of_rays_queue_exists_or_names_its_counterpart(rays_queue: Any) -> None:
    items = concoord.PriorityQueue.remote()
    missing = [name for name in vars(rays_queue.Queue) if not name.startswith("_") and not hasattr(items, name)]
    assert {"size", "put_nowait_batch", "put_async"} <= set(missing)
    for name in missing:
        with pytest.raises(AttributeError, match=r"Write (await )?queue\.\w+") as caught:
            getattr(items, name)
        counterpart = str(caught.value).partition("queue.")[2].partition("(")[0].removesuffix(".aio")
        assert hasattr(items, counterpart)
    with pytest.raises(AttributeError, match=r"'size'$"):
        concoord.Counter.remote().size  # noqa: B018
