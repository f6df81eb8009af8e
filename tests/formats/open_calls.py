"""A story of objects that call each other. The last release runs it as a program, and saves its state at every slot.

That release brings its own ``tests.executor.state_machine.log``, so this file imports only what both releases have.
"""

from __future__ import annotations

import asyncio
import pickle
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import concoord_ray as concoord
from concoord_ray.protocol.commands import Cancel, Command, Delete, Outcome
from concoord_ray.protocol.version_compatibility import RELEASE
from tests.executor.state_machine.log import Client, Handle, Log, calling, refused, result


class Stock:
    def __init__(self) -> None:
        self.left = 0
        self.changed = asyncio.Condition()

    async def add(self, n: int) -> None:
        async with self.changed:
            self.left += n
            self.changed.notify_all()

    async def take(self) -> int:
        async with self.changed:
            await self.changed.wait_for(lambda: self.left > 0)
            self.left -= 1
            return self.left

    async def call_back(self, shop: Any) -> list[str]:
        return list(await shop.all_done.remote())

    def refuse(self) -> None:
        raise KeyError("sold out")


class Shop:
    def __init__(self, stock: Any, printers: Any, jobs: Any) -> None:
        self.stock, self.printers, self.done = stock, printers, list[str]()
        self.worker = asyncio.create_task(self._work(jobs))

    async def _work(self, jobs: Any) -> None:
        while True:
            self.done.append(await jobs.get.remote())

    def all_done(self) -> list[str]:
        return self.done

    async def order(self) -> int:
        async with self.printers:
            return int(await self.stock.take.remote())

    async def order_two(self) -> list[int]:
        return list(await asyncio.gather(self.stock.take.remote(), self.stock.take.aio()))

    async def order_for_sure(self) -> None:
        await asyncio.shield(self._note(self.stock.take.remote()))

    async def _note(self, ref: Any) -> None:
        self.done.append(f"{await ref} left")

    def reserve(self) -> None:
        self.reserved = self.stock.take.remote()

    async def collect(self) -> int:
        return int(await self.reserved)

    async def count(self, counter: Any) -> list[int]:
        counter.increment.remote()
        return [await counter.increment.options(idempotency_key="once").remote() for _ in range(2)]

    async def ask_round(self) -> list[str]:
        return list(await self.stock.call_back.remote(self))

    async def attempt(self, other: Any, method: str, timeout_s: float | None = None) -> Any:
        try:
            return await asyncio.wait_for(getattr(other, method).remote(), timeout_s)
        except (KeyError, asyncio.TimeoutError, concoord.NoSuchObject) as error:
            return type(getattr(error, "cause", error)).__name__


class Desk:
    def __init__(self, tickets: Any) -> None:
        self.tickets, self.n_inside = tickets, 0

    async def visit(self) -> None:
        self.n_inside += 1
        await self.tickets.get.remote()
        self.n_inside -= 1

    @concoord.readonly
    def count(self) -> int:
        return self.n_inside


class Saved(NamedTuple):
    """A moment of the story."""

    snapshot: bytes
    time_ns: int
    #: How many of ``steps`` were taken.
    n_steps: int
    seq: int


def _create(client: Client, cls: Any, *arguments: Any, **options: Any) -> int:
    creator = concoord.ReplicatedClass[..., Any](cls, **options)
    creation: Command = creator._build_command(arguments, {})
    return int(result(client.ask(creation)).object_id)


def create_objects(client: Client) -> dict[str, int]:
    ids: dict[str, int] = {}

    def create(name: str, cls: Any, *arguments: Any) -> None:
        ids[name] = _create(client, cls, *arguments, name=name)

    for name in ("jobs", "idle", "doomed", "rival's jobs"):
        create(name, concoord.Queue)
    create("stock", Stock)
    create("counter", concoord.Counter)
    create("printers", concoord.Semaphore, 1)
    for name, jobs in (("shop", "jobs"), ("rival", "rival's jobs")):
        create(name, Shop, *(Handle(ids[each]) for each in ("stock", "printers", jobs)))
    return ids


def steps(ids: dict[str, int]) -> list[Command | float]:
    """Return the story's commands, and the seconds that pass between them. ``Cancel(0)`` cancels the last command."""
    shop, stock, idle = ids["shop"], ids["stock"], ids["idle"]
    return [
        calling(ids["rival"], "attempt", Handle(ids["printers"]), "acquire"),
        calling(shop, "order"),  # Waits for the rival's permit.
        calling(shop, "order"),
        calling(shop, "order_two"),
        calling(shop, "order_for_sure"),
        Cancel(0),
        calling(shop, "reserve"),
        calling(shop, "attempt", Handle(idle), "get", 5.0),
        calling(shop, "attempt", Handle(idle), "get"),
        Cancel(0),
        calling(shop, "attempt", Handle(ids["doomed"]), "get"),
        calling(shop, "attempt", Handle(stock), "refuse"),
        calling(shop, "count", Handle(ids["counter"])),
        calling(ids["jobs"], "put_many", ["first", "second"]),
        calling(shop, "ask_round"),
        Delete(ids["rival"]),
        Delete(ids["doomed"]),
        6.0,
        calling(idle, "put", "nobody waits for this any more"),
        calling(stock, "add", 7),
        calling(shop, "collect"),
        calling(shop, "all_done"),
        calling(stock, "take"),
        calling(idle, "qsize"),
        calling(ids["printers"], "value"),
        calling(ids["counter"], "getvalue"),
    ]


def play(client: Client, ids: dict[str, int], n_steps: int) -> Iterator[int]:
    """Go on after so many steps. After each slot, yield the number of steps that were taken."""
    log = client.log
    for taken, step in enumerate([*steps(ids)[n_steps:], 0.0], n_steps):
        while log.offered:
            log.decide(*log.offered)
            yield taken
        if isinstance(step, float):
            log.pass_time(step)
        else:
            client.send(Cancel(client.seq) if isinstance(step, Cancel) else step)
        yield taken + 1


def answers(client: Client, ids: dict[str, int]) -> list[Any]:
    """Ask again for the answer to each of the story's commands, and return those that are not None."""
    commands = [step for step in steps(ids) if not isinstance(step, float)]
    first_seq = client.seq - len(commands) + 1
    entries = [client.again(seq, command) for seq, command in enumerate(commands, first_seq)]
    given = [refused(each) if each.outcome is Outcome.REFUSED else result(each) for each in client.log.decide(*entries)]
    return [each for each in given if each is not None]


def main(path: str) -> None:
    log = Log()
    client = log.open()
    ids = create_objects(client)
    moments = [
        tuple(Saved(bytes(log.machines[0].snapshot()), log.time_ns, n_steps, client.seq))
        for n_steps in play(client, ids, 0)
    ]
    answered = answers(client, ids)

    # The epilogue has a call that is queued by ``max_concurrency``.
    ids["tickets"] = _create(client, concoord.Queue, name="tickets")
    ids["desk"] = _create(client, Desk, Handle(ids["tickets"]), name="desk", max_concurrency=1)
    for _ in range(2):
        client.park(ids["desk"], "visit")
    log.settle()
    epilogue = tuple(Saved(bytes(log.machines[0].snapshot()), log.time_ns, 0, client.seq))
    Path(path).write_bytes(pickle.dumps((RELEASE, ids, moments, answered, epilogue)))


if __name__ == "__main__":
    main(sys.argv[1])
