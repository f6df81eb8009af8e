"""Exceptions that are hard to send to another process, each with a function that raises it."""

from __future__ import annotations

import builtins
import json
import ssl
import subprocess
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
import pytest
import ray

import concoord_ray as concoord
from tests.integration.samples import Call, by_remote


class Slotted(Exception):
    __slots__ = ("code", "empty", "nothing")

    def __init__(self, code: int) -> None:
        self.code, self.nothing = code, None

    def __str__(self) -> str:
        return f"code {self.code}"


class Reconnecting(Exception):
    """Its ``__reduce__`` replaces an attribute that cannot be pickled."""

    def __init__(self, host: str, rows: Any = "not fetched") -> None:
        super().__init__(f"{host} is down")
        self.host, self.rows = host, rows

    def __reduce__(self) -> Any:
        return Reconnecting, (self.host,)


class Restoring(Exception):
    def __setstate__(self, state: Any) -> None:
        vars(self).update(state, is_restored=True)


class FailsToDump(Exception):
    def __reduce__(self) -> Any:
        raise ValueError("no")


class FailsToLoad(Exception):
    def __reduce__(self) -> Any:
        return divmod, (1, 0)


class LoadsAsText(Exception):
    def __reduce__(self) -> Any:
        return str, self.args


class Demanding(Exception):
    """Ray cannot derive a class from it."""

    def __new__(cls, left: int, right: int) -> Any:
        return super().__new__(cls, left, right)


class MissingKeyFile(KeyError, OSError):
    pass


def raises(make: Callable[[], BaseException], **attributes: Any) -> Callable[[], None]:
    def fail() -> None:
        error = make()
        vars(error).update(attributes)
        raise error

    return fail


def validate() -> None:
    import pydantic

    class Order(pydantic.BaseModel):
        count: int
        price: float

        @pydantic.field_validator("price")
        @classmethod
        def check(cls, _: float) -> float:
            raise ValueError("too cheap")

    Order.model_validate({"count": "many", "price": 0})


def fail_twice() -> None:
    members = [Slotted(7), ValueError("with luggage", (each for each in "")), FailsToLoad("third")]
    raise vars(builtins)["ExceptionGroup"]("all failed", members)


class Case(NamedTuple):
    fail: Callable[[], Any]
    #: Returns what matters of the exception that arrives, besides its class.
    look: Callable[[Any], Any]
    expected: Any


def of_pydantic(error: Any) -> Any:
    lines = str(error).splitlines()
    return [each["loc"] for each in error.errors()], lines[0], "too cheap" in str(error)


CASES = {
    "pydantic": Case(validate, of_pydantic, ([("count",), ("price",)], "2 validation errors for Order", True)),
    "msgspec": Case(lambda: msgspec.json.decode(b"1", type=str), str, "Expected `str`, got `int`"),
    "ssl": Case(raises(lambda: ssl.SSLError(1, "bad")), lambda error: (error.errno, str(error)), (1, "bad")),
    "os": Case(raises(lambda: OSError(2, "gone", "a")), str, "[Errno 2] gone: 'a'"),
    "two builtin bases": Case(raises(lambda: MissingKeyFile("key")), lambda error: error.args, ("key",)),
    "unicode": Case(b"a\xff".decode, lambda error: (error.object, error.start), (b"a\xff", 1)),
    "json": Case(
        raises(lambda: json.JSONDecodeError("bad", "{\n}", 2), path="a.json"),
        lambda error: (error.lineno, error.doc, error.path),
        (2, "{\n}", "a.json"),
    ),
    "subprocess": Case(raises(lambda: subprocess.CalledProcessError(3, "ls", b"out")), lambda e: e.output, b"out"),
    "slots": Case(
        raises(lambda: Slotted(7)), lambda e: (str(e), e.nothing, hasattr(e, "empty")), ("code 7", None, False)
    ),
    "reduce": Case(
        raises(lambda: Reconnecting("db", (each for each in "")), __notes__=["a note"]),
        lambda error: (str(error), error.rows, error.__notes__),
        ("db is down", "not fetched", ["a note"]),
    ),
    "setstate": Case(raises(Restoring, code=1), vars, {"code": 1, "is_restored": True}),
    "fails to dump": Case(raises(lambda: FailsToDump("a\nb"), code=1), lambda e: (str(e), e.code), ("a\nb", 1)),
    "fails to load": Case(raises(lambda: FailsToLoad("a\nb"), code=1), lambda e: (str(e), e.code), ("a\nb", 1)),
    "loads as text": Case(raises(lambda: LoadsAsText("a")), str, "a"),
    "own new": Case(raises(lambda: Demanding(1, 2)), lambda error: error.args, (1, 2)),
}
if sys.version_info >= (3, 11):
    CASES["group"] = Case(
        fail_twice,
        lambda error: (error.message, [type(each) for each in error.exceptions], error.exceptions[0].code),
        ("all failed", [Slotted, ValueError, FailsToLoad], 7),
    )

every_case = pytest.mark.parametrize("name", CASES)


class Runner:
    def run(self, function: Callable[[], Any]) -> None:
        function()


def check_arrival(name: str, call: Call) -> None:
    """Check that the exception of a case arrives whole, if a replicated method raises it."""
    if name == "pydantic":
        pytest.importorskip("pydantic")
    case = CASES[name]
    with pytest.raises(Exception) as original:  # noqa: PT011
        case.fail()
    with pytest.raises(original.type) as caught:
        call(concoord.replicated(Runner).remote().run, case.fail)
    error: Any = caught.value
    if call is by_remote:
        assert isinstance(error, ray.exceptions.RayTaskError)
        assert all(line in str(error) for line in str(original.value).splitlines())
        error = error.cause
    assert (type(error), case.look(error)) == (original.type, case.expected)
