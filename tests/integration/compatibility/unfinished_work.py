"""Work that one release begins, and either finishes: calls between objects, and a durable map. A ``Side`` runs it."""

from __future__ import annotations

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import ray

import concoord_ray as concoord
from concoord_ray.protocol.version_compatibility import RELEASE
from tests.integration.sides import PATIENCE_S, kept, named
from tests.integration.waiting import until

SQUARES = {n: n * n for n in range(6)}
#: The item of the map that runs during the update.
SLOW_ITEM = 3


def releases() -> tuple[str, str | None]:
    """Return the release of this process, and that of the ensemble."""
    return RELEASE, concoord.init().status().release


class Printer:
    """Each of its orders takes the one permit, and then awaits a sheet from a queue."""

    def __init__(self, permits: Any, sheets: Any) -> None:
        self.permits, self.sheets = permits, sheets
        self.printed: list[str] = []

    async def order(self, text: str) -> str:
        return await asyncio.shield(self._print(text))  # It goes on if its caller's cluster ends.

    async def _print(self, text: str) -> str:
        async with self.permits:
            self.printed.append(f"{text} on {await self.sheets.get.remote()}")
        return self.printed[-1]

    def all_printed(self) -> list[str]:
        return self.printed


class Account:
    """Under Python 3.13, releases up to 1.0.0rc1 lose its deposits once it was read and then loaded."""

    def __init__(self) -> None:
        self.balance = 100

    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @concoord.readonly
    def get(self, _currencies: list[str]) -> int:
        return self.balance


def _open_accounts() -> None:
    """Leave one account that is losing deposits already, and one that would after the next load."""
    loaded, read = (concoord.replicated(Account).options(name=name).remote() for name in ("loaded", "read"))
    loaded.get(["EUR"])
    concoord.upgrade(loaded, type("LaterAccount", (Account,), {"__module__": __name__}))
    for account in (loaded, read):
        account.deposit(10)
    read.get(["EUR"])


def square(folder: str, n: int) -> int:
    with Path(folder, f"runs of {n}").open("a") as runs:
        runs.write(".")
    give_up_s = time.monotonic() + 3 * PATIENCE_S
    while n == SLOW_ITEM and not Path(folder, "go on").exists():
        assert time.monotonic() < give_up_s
        time.sleep(0.1)
    return n * n


def _run_map(folder: Path) -> dict[int, int]:
    function: Any = ray.remote(num_cpus=0)(square)  # The load has the cluster's one CPU.
    return concoord.durable_map(partial(function, str(folder)), list(SQUARES), name="squares", max_in_flight=1)


def begin(folder: Path) -> None:
    """Leave one order with the permit, another waiting for it, and the map half done."""
    permits, sheets = concoord.Semaphore.options(name="permits").remote(1), named(concoord.Queue, "sheets")
    printer = concoord.replicated(name="printer")(Printer).remote(permits, sheets)
    kept["orders"] = [printer.order.remote(text) for text in ("a letter", "a bill")]
    kept["map"] = ThreadPoolExecutor(1).submit(_run_map, folder)
    until(lambda: permits.inspect().waiting and sheets.inspect().waiting, PATIENCE_S)
    until(lambda: (folder / f"runs of {SLOW_ITEM}").exists() or kept["map"].done(), PATIENCE_S)
    assert not kept["map"].done(), kept["map"].result()
    _open_accounts()


def recover(backup: Path) -> None:
    concoord.recover(source=backup)
    concoord.resume("squares")  # After a recovery, calls of Ray wait for that.


def finish(folder: Path) -> None:
    """Let the work go on, and check that each step has happened once."""
    permits, sheets, printer = map(concoord.get, ("permits", "sheets", "printer"))
    assert (len(permits.inspect().holders), len(permits.inspect().waiting)) == (1, 1)
    sheets.put_many(["white", "blue", "spare"])
    until(lambda: permits.value() == 1, PATIENCE_S)
    assert (printer.all_printed(), sheets.qsize()) == (["a letter on white", "a bill on blue"], 1)

    loaded, read = map(concoord.get, ("loaded", "read"))
    assert [read.deposit(10) for _ in range(5)] == [120, 130, 140, 150, 160]
    balance = loaded.get(["EUR"])
    assert balance == 110 or (balance == 100 and sys.version_info[:2] == (3, 13))
    assert [loaded.deposit(10) - balance for _ in range(5)] == [10, 20, 30, 40, 50]

    (folder / "go on").touch()
    until((folder / f"runs of {max(SQUARES)}").exists, PATIENCE_S)  # The map goes on without a new run.
    assert _run_map(folder) == SQUARES
    assert {(folder / f"runs of {n}").read_text() for n in SQUARES if n != SLOW_ITEM} == {"."}


def check_callers_got_their_results() -> None:
    assert ray.get(kept.pop("orders"), timeout=PATIENCE_S) == ["a letter on white", "a bill on blue"]
    assert kept.pop("map").result(PATIENCE_S) == SQUARES
