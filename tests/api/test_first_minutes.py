"""Hints for the mistakes that a new user makes first."""

from __future__ import annotations

import asyncio
import traceback
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord

pytestmark = pytest.mark.usefixtures("concoord_local")


def test_a_misspelt_method_gets_one_guess() -> None:
    counter: Any = concoord.Counter.remote()
    with pytest.raises(AttributeError, match=r"'incremnt'\. Did you mean 'increment'\?$") as raised:
        counter.incremnt()
    assert "".join(traceback.format_exception_only(raised.value)).count("Did you mean") == 1
    with pytest.raises(AttributeError, match=r"no public method 'fly'$"):
        counter.fly()


def test_awaiting_a_blocking_call_leads_to_aio() -> None:
    lock: Any = concoord.Lock.remote()

    async def main() -> None:
        with pytest.warns(RuntimeWarning, match=r"await handle\.acquire\.aio") as warned, pytest.raises(TypeError):
            await lock.acquire()
        assert warned[0].filename == __file__
        with pytest.warns(RuntimeWarning, match=r"await handle\.release\.aio"), pytest.raises(TypeError):
            await lock.release()
        assert await asyncio.sleep(0, lock.locked()) is False  # A warning would be an error.

    asyncio.run(main())


@dataclass
class Settings:
    model: str = "a model whose name is so long that the fields after it are cut off"
    retries: int = 3
    rates: dict[str, float] = field(default_factory=lambda: {"warm": 0.1, "cold": 0.2})
    password: str = field(default="swordfish", repr=False)


DEFAULT = Settings()


class Service:
    def __init__(self, settings: Any = DEFAULT) -> None: ...


MANY = {f"key {number}": number for number in range(100)}


@pytest.mark.parametrize(
    ("first", "second", "shown"),
    [
        ((Settings(),), Settings(retries=5), "settings.retries"),
        ((), Settings(retries=5), "settings.retries"),
        ((), Settings(rates={"warm": 0.1, "cold": 1}), "settings.rates"),
        ((), Settings(rates={"warm": 0.1}), "settings.rates"),
        ((), Settings(password="other"), "settings"),
        (("swordfish",), "marlin", "settings"),
        (([Path("a"), *MANY],), [Path("b"), *MANY], "settings[0]"),
        ((MANY,), MANY | {"key 50": 0}, "settings"),
        ((MANY,), {"new": 0} | MANY, "settings"),
    ],
)
def test_ignored_arguments_are_named_without_their_values(first: Any, second: Any, shown: str) -> None:
    service = concoord.replicated(Service).options(name="service", get_if_exists=True)
    service.remote(*first)
    with pytest.warns(concoord.ArgumentsIgnored) as warned:
        service.remote(second)
    assert str(warned[0].message) == (
        f"The Service called 'service' exists, and was created with another value for {shown}. The value in this call "
        f"is ignored."
    )
