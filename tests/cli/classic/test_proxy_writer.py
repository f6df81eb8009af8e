"""``concoord object``: the proxies that it writes, and its errors."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
import typing
from concurrent.futures import Future
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from concoord_ray import objects
from concoord_ray.cli.classic import samples
from concoord_ray.cli.classic.proxy import OWN_DEFAULT, Proxy
from concoord_ray.cli.classic.proxy_source import literal, proxy_source
from concoord_ray.cli.classic.user_classes import load_class
from concoord_ray.cli.main import main
from concoord_ray.runtime.class_members import getter_of
from concoord_ray.runtime.methods import method_flags
from tests.cli.classic.test_proxy import PATIENCE_S, serving
from tests.cli.classic.test_user_classes import TUTORIAL, folder
from tests.cli.test_command_line import refusal
from tests.package.test_house import ROOT

__all__ = ["folder"]


def proxy(name: str, *options: str) -> Any:
    """Write the proxy of a class by the command, and return the proxy's class."""
    assert main(["object", "-o", name, *options]) == 0
    module, _, cls = name.partition(".")
    sys.modules.pop(f"{module}proxy", None)
    return load_class(f"{module}proxy.{cls}")


def value(result: Any) -> Any:
    return result.result(PATIENCE_S) if isinstance(result, Future) else result


def test_each_type_of_proxy_works_for_the_tutorials_semaphore(folder: Path) -> None:
    (folder / "semaphore.py").write_text(TUTORIAL)
    with serving(load_class("semaphore.Semaphore")) as served:
        for kind in "0123":
            (folder / "semaphoreproxy.py").unlink(missing_ok=True)
            semaphore = proxy("semaphore.Semaphore", "-p", kind)(served.where)
            acquired = semaphore.acquire()
            assert isinstance(acquired, Future) == (kind in "23")
            assert value(acquired) is True
            assert repr(semaphore) == "<DSemaphore count=0>"
            assert value(semaphore.release()) is None
            assert str(semaphore) == "<DSemaphore count=1>"


@pytest.mark.parametrize("kind", ["0", "3"])
def test_a_proxy_behaves_as_its_object_does(folder: Path, kind: str) -> None:
    (folder / "cart.py").write_text(CART)
    with serving(load_class("cart.Cart")) as served:
        cart = proxy("cart.Cart", "-p", kind)(served.where)
        assert value(cart.add(1, 2, twice=True)) == 4
        assert (len(cart), cart[0], 2 in cart, 9 in cart, list(cart), cart(3)) == (4, 1, True, False, [1, 2, 1, 2], 4)
        assert (cart.total, cart.first, value(cart.double(4)), value(cart.title())) == (6, 1, 8, "Cart")
        assert (value(cart.is_default()), value(cart.inherited())) == (True, "hi")
        cart[0] = 7
        del cart[1]
        assert list(cart) == [7, 1, 2]
        with cart as same:
            assert same is cart
        with cart:
            dict[str, int]().pop("what is not there")
        with pytest.raises(ValueError, match="not told"), cart:
            raise ValueError("not told", sys._getframe())
        assert value(cart.get_log()) == ["enter", "None None", "enter", "KeyError None", "enter", "RuntimeError None"]
        with pytest.raises(IndexError):
            cart[99]
        with pytest.raises(AttributeError, match="only by its methods"):
            cart.items = []
        cart.__concoordinit__((5,))
        assert list(cart) == [5]


def test_an_edited_file_is_not_overwritten(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    written = folder / "lockproxy.py"
    written.write_text("mine")
    assert "was edited, or was not written by this command" in refusal(capsys, "object", "-o", "lock.Lock")
    assert written.read_text() == "mine"
    proxy("lock.Lock", "--force")
    proxy("lock.Lock")
    capsys.readouterr()
    written.write_text(f"{written.read_text()}\nmine")
    assert "was edited" in refusal(capsys, "object", "-o", "lock.Lock")
    assert [path.name for path in folder.iterdir() if path.is_file()] == ["lockproxy.py"]


def test_a_proxy_has_the_name_that_the_class_was_given_by(folder: Path) -> None:
    (folder / "locks.py").write_text("from concoord.object.lock import Lock as Mutex")
    assert proxy("locks.Mutex").__name__ == "Mutex"


def test_two_classes_of_a_module_have_proxies_of_their_own(folder: Path) -> None:
    (folder / "counter.py").write_text("class Counter: pass\nclass Other: pass")
    for name in ("Counter", "Other", "Counter", "Other"):
        assert main(["object", "-o", f"counter.{name}"]) == 0
    assert "class Counter(Proxy)" in (folder / "counterproxy.py").read_text()
    assert "class Other(Proxy)" in (folder / "counterotherproxy.py").read_text()


def test_a_token_is_neither_written_nor_printed(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    proxy("lock.Lock", "-t", "open-sesame", "-v")
    said = capsys.readouterr()
    assert "open-sesame" not in said.out + said.err + (folder / "lockproxy.py").read_text()
    assert "set CONCOORD_TOKEN" in said.err


def test_the_proxy_of_a_class_in_a_package_is_written_there(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "shop").mkdir()
    (folder / "shop" / "cart.py").write_text(CART)
    assert main(["object", "-o", "shop.cart.Cart"]) == 0
    assert capsys.readouterr().out == "Wrote shop/cartproxy.py: from shop.cartproxy import Cart\n"
    assert "class Cart(Proxy)" in (folder / "shop" / "cartproxy.py").read_text()


def test_a_deleted_current_directory_is_reported(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder.rmdir()
    assert "The current directory does not exist any more" in refusal(capsys, "object", "-o", "lock.Lock")


LONG = "m" * 249


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["-o", "nowhere.X"], "There is no module 'nowhere'"),
        (["-o", "user.X", "-p", "4"], "invalid choice"),
        (["-o", "user.Named"], "'name' is an attribute of every handle"),
        (["-o", "user.Odd"], "user.Odd cannot be inspected: RuntimeError: no dir"),
        (["-o", "harm.X", "-s"], "--safe (-s) is not supported"),
        (["-o", "syntax.X"], "SyntaxError"),
        (["-o", "folder.X"], "Is a directory"),
        (["-o", "folder.X", "--force"], "Is a directory"),
        (["-o", f"{LONG}.X"], "cannot be written: File name too long"),
    ],
)
def test_errors_have_one_line_and_write_no_file(
    arguments: list[str], said: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "user.py").write_text(
        "class Named:\n  def name(self): return 1\n"
        "class Meta(type):\n  def __dir__(cls): raise RuntimeError('no dir')\n"
        "class Odd(metaclass=Meta): pass\n"
    )
    (folder / "harm.py").write_text("open('x', 'w')\nclass X: pass")
    (folder / "syntax.py").write_text("class X(:")
    (folder / "folder.py").write_text("class X: pass")
    (folder / "folderproxy.py").mkdir()
    (folder / f"{LONG}.py").write_text("class X: pass")
    before = sorted(folder.iterdir())
    told = refusal(capsys, "object", *arguments)
    assert said in told
    assert len(told.splitlines()) == 1 or "usage" in told
    assert [path for path in sorted(folder.iterdir()) if path.name != "__pycache__"] == before


# The source of proxies: calls, signatures, formatting and types.


#: Odd annotations, defaults and names, some of them invalid.
ODD = '''
import enum, functools, typing as t
from typing import TYPE_CHECKING, Annotated, Generic, Literal, Optional, TypeVar, Union
if TYPE_CHECKING:
    from decimal import Decimal
    from fractions import Fraction as Part
T = TypeVar("T")
Key = Union[str, int]
LIMIT = 10

class Color(enum.Enum):
    RED = 1

class Job:
    class Inner: ...

class Base:
    def inherited(self, job: "Job") -> Optional["Job"]:
        'Say "hi"'
    def set(self, items: set[int] = frozenset()) -> set[int]: return set()

class Odd(Base, Generic[T]):
    """"Quoted", with a \\\\ in it,
    and more\'\'\' lines"""
    def __init__(self, a: int, _concoord_command: t.Any = None, *, b: Job = None): pass
    def Any(self, x: t.Any, y: T, /, z: t.List[T] = None) -> T: return y
    def defaults(self, color: Color = Color.RED, limit: int = LIMIT, f: float = float("inf"), g: float = 1e30,
                 text: str = 'it\\'s "x"', items: t.Any = [], pairs: t.Any = {'a': (1,)}, thing: object = object()): ...
    def waits(self, _concoord_command, *args: int, key: Literal['a', "b"],
              n: Annotated[int, 'x > 1'] = 3) -> "t.Iterator[Key]": return iter(())
    def kwonly(this, *, self: int = 0, **more: "Part") -> "Decimal": ...
    def inner(self, x: Job.Inner, z: "t.Callable[[int, str], None]", bad: "not a type",
              worse: 1 + 1) -> t.Callable[..., int]: ...
    def long(self, first: dict[str, dict[str, dict[str, dict[str, dict[str, dict[str, tuple[int, str, bytes]]]]]]]): ...
    def calls(self) -> int: return 1
    def Future(self) -> int: return 1
    def lines(self, __text):
        """One \\x00 line.

            indented
        last "quoted" """
    async def later(self) -> int: return 1
    @staticmethod
    def static(x: int, self: int) -> int: return x
    @classmethod
    def of_class(cls, x: int) -> int: return x
    @property
    def size(self) -> int: return 1
    @functools.cached_property
    def cached(self) -> int: return 1
    short = lambda self, x, *y: x
    def _private(self): ...
    class Nested: ...
'''


#: A class with Python's operators and properties, which its proxy must support too.
CART = '''
from __future__ import annotations
from collections.abc import Iterator
from functools import cached_property

NOTHING = object()

class Base:
    def inherited(self) -> str:
        """Say "hi"."""
        return "hi"

class Cart(Base):
    def __init__(self, items: tuple[int, ...] = ()) -> None:
        self.items = list(items)
        self.log: list[str] = []
    def add(self, item: int, *more: int, twice: bool = False) -> int:
        self.items += [item, *more] * (1 + twice)
        return len(self.items)
    def is_default(self, thing: object = NOTHING) -> bool: return thing is NOTHING
    def __len__(self) -> int: return len(self.items)
    def __getitem__(self, place: int) -> int: return self.items[place]
    def __setitem__(self, place: int, item: int) -> None: self.items[place] = item
    def __delitem__(self, place: int) -> None: del self.items[place]
    def __contains__(self, item: object) -> bool: return item in self.items
    def __iter__(self) -> Iterator[int]: yield from self.items
    def __call__(self, item: int) -> int: return item + 1
    def __enter__(self) -> Cart:
        self.log.append("enter")
        return self
    def __exit__(self, kind: type | None, error: BaseException | None, trace: object) -> bool:
        self.log.append(f"{kind and kind.__name__} {trace}")
        return kind is KeyError
    def get_log(self) -> list[str]: return self.log
    @property
    def total(self) -> int: return sum(self.items)
    @cached_property
    def first(self) -> int: return self.items[0]
    @staticmethod
    def double(self: int) -> int: return self * 2
    @classmethod
    def title(cls, times: int = 1) -> str: return cls.__name__ * times
'''


def written(folder: Path, name: str, **how: Any) -> ModuleType:
    """Write the proxy of ``module.Class``, and return its module."""
    (folder / "proxied.py").write_text(proxy_source(load_class(name), name, **how), encoding="utf-8")
    sys.modules.pop("proxied", None)
    module = ModuleType("proxied")
    exec(compile((folder / "proxied.py").read_text(), "proxied.py", "exec"), vars(module))
    return module


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Record the calls of proxies instead of sending them."""
    log: list[Any] = []

    def submit(_: Proxy, *call: Any) -> Future[Any]:
        log.append(call)
        return Future()

    monkeypatch.setattr(Proxy, "__init__", lambda self, where: None)
    monkeypatch.setattr(Proxy, "__concoordinit__", lambda self, *args, **kwargs: log.append((args, kwargs)))
    monkeypatch.setattr(Proxy, "_concoord_call", lambda self, *call: log.append(call))
    monkeypatch.setattr(Proxy, "_concoord_submit", submit)
    return log


def test_a_proxy_sends_the_given_arguments_without_defaults(folder: Path, sent: list[Any]) -> None:
    (folder / "odd.py").write_text(ODD)
    odd = written(folder, "odd.Odd").Odd("here")
    odd.defaults()
    odd.defaults(1, text="x")
    odd.waits(1, 2, key="a")
    odd.kwonly(self=1, proxy=2)
    odd.__concoordinit__(1, b=None)
    assert sent == [
        ("defaults", (), {}),
        ("defaults", (1,), {"text": "x"}),
        ("waits", (1, 2), {"key": "a"}),
        ("kwonly", (), {"self": 1, "proxy": 2}),
        ((1,), {"b": None}),
    ]


def test_methods_that_run_in_the_caller_return_no_futures(folder: Path, sent: list[Any]) -> None:
    lock = written(folder, "lock.Lock", futures=True).Lock("here")
    assert isinstance(lock.acquire(timeout=3), Future)
    assert not isinstance(lock.holding(), Future)
    assert sent == [("acquire", (), {"timeout": 3}), ("holding", (), {})]
    assert typing.get_type_hints(type(lock).acquire)["return"] == Future[bool]


def test_a_proxy_has_the_signatures_and_docstrings_of_its_class(folder: Path) -> None:
    (folder / "odd.py").write_text(ODD)
    odd = written(folder, "odd.Odd").Odd
    defaults = inspect.signature(odd.defaults).parameters
    shown = {name: parameter.default for name, parameter in defaults.items() if name != "self"}
    assert shown == {
        "color": OWN_DEFAULT, "limit": 10, "f": OWN_DEFAULT, "g": 1e30, "text": 'it\'s "x"', "items": [],
        "pairs": {"a": (1,)}, "thing": OWN_DEFAULT,
    }  # fmt: skip
    assert str(inspect.signature(odd.waits)).startswith("(self, *args: 'int', key: ")
    assert str(inspect.signature(odd.__concoordinit__)) == "(self, a: 'int', *, b: '_Any' = None) -> 'None'"
    assert odd.inherited.__doc__.strip() == 'Say "hi"'
    assert inspect.getdoc(odd) == "\"Quoted\", with a \\ in it,\nand more''' lines"
    assert inspect.getdoc(odd.lines) == 'One \x00 line.\n\n    indented\nlast "quoted"'
    for name in method_flags(load_class("odd.Odd")):
        typing.get_type_hints(getter_of(getattr(odd, name)))
    assert not {"_private", "Nested", "__enter__", "__exit__"} & vars(odd).keys()


def test_generated_proxies_pass_ruff(folder: Path) -> None:
    (folder / "odd.py").write_text(ODD)
    (folder / "semaphore.py").write_text(TUTORIAL)
    names = [
        "odd.Odd",
        "semaphore.Semaphore",
        *(f"{name.lower()}.{name}" for name in (*objects.__all__, *samples.__all__)),
    ]
    for number, name in enumerate(names):
        text = proxy_source(load_class(name), name, futures=number % 2 > 0)
        (folder / f"proxy{number}.py").write_text(text, encoding="utf-8")
    for command in (["format", "--diff"], ["check", "--select", "E4,E7,E9,F"]):
        ruff = [sys.executable, "-m", "ruff", *command, "--isolated", "--no-cache", *map(str, folder.glob("proxy*.py"))]
        done = subprocess.run(ruff, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


#: A program for mypy. A comment is the error that mypy has to report for its line.
TYPED = """
from collections.abc import Iterator
from concurrent.futures import Future
from typing_extensions import assert_type
from cartproxy import Cart
from lockproxy import Lock
from oddproxy import Odd
from stackproxy import Stack
import odd
cart = Cart("x")
assert_type(Lock("x").acquire(timeout=1), bool)
Odd("x").inherited(odd.Job())
assert_type(Stack("x", token="t").get_size(), Future[int])
assert_type([len(cart), cart[0], cart.total, cart.add(1, 2, twice=True)], list[int])
items: Iterator[int] = iter(cart)
with cart as same:
    assert_type(same, Cart)
cart.__concoordinit__((1, 2))
Lock("x").acquire(nonsense=1)  # call-arg
cart.add("one")  # arg-type
cart[0] = "one"  # assignment
cart.total = 1  # misc
cart.items = []  # attr-defined
cart.subtract()  # attr-defined
"""


def test_mypy_checks_calls_of_proxies(folder: Path) -> None:
    (folder / "odd.py").write_text(ODD)
    (folder / "cart.py").write_text(CART)
    for name, futures in [("odd.Odd", False), ("lock.Lock", False), ("stack.Stack", True), ("cart.Cart", False)]:
        text = proxy_source(load_class(name), name, futures=futures)
        (folder / f"{name.partition('.')[0]}proxy.py").write_text(text, encoding="utf-8")
    (folder / "program.py").write_text(TYPED)
    mypy = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(ROOT / ".mypy_cache"), "program.py"]
    said = subprocess.run(mypy, cwd=folder, capture_output=True, text=True, timeout=100, check=False).stdout
    errors = re.findall(r"^(\w+proxy|cart|program).py:(\d+): error: .*\[([\w-]+)\]$", said, re.MULTILINE)
    wrong = [(number, line.partition("  # ")[2]) for number, line in enumerate(TYPED.splitlines(), 1) if "  # " in line]
    assert [(file, int(line), code) for file, line, code in errors] == [("program", *error) for error in wrong], said


@pytest.mark.parametrize(
    ("value", "code"),
    [
        (None, "None"), (-1, "-1"), (1e16, "1e16"), (float("nan"), None), ("it's", '"it\'s"'), ('"', "'\"'"),
        ("\n\\'", '"\\n\\\\\'"'), (b"\xff", 'b"\\xff"'), (b'"', None), ((1,), "(1,)"), ((), "()"),
        ([(), {}], "[(), {}]"),
        ({1: "a"}, '{1: "a"}'), ([object()], None), ({"a": object()}, None), (True, "True"), (range(3), None),
    ],
)  # fmt: skip
def test_literal_writes_values_as_formatters_do(value: Any, code: str | None) -> None:
    assert literal(value) == code
    assert code is None or eval(code) == value


def test_a_duration_keeps_its_type_in_a_proxy() -> None:
    source = proxy_source(objects.Event, "concoord_ray.Event")
    assert "timeout: float | timedelta | None = None" in source
    assert "from datetime import timedelta" in source
