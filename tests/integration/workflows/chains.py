"""Chains of calls that are cancelled while they run, or whose handles are dropped. They run as actors or as objects.

A chain is a tree that is drawn from a seed. Its inner links wait for their branches in one of asyncio's ways, and its
leaves wait until a board lets them go. Each link notes how it has ended. No link shields a branch, since Ray would
cancel that all the same.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import ray

from tests.integration.waiting import PATIENCE_S, until

N_NODES = 3
_WAYS = ("in_turn", "gathered", "with_limit", "in_tasks", *["in_group"] * (sys.version_info >= (3, 11)))


class Link(NamedTuple):
    """One call: its name, the node that gets it, and the method of ``Node`` by which it waits for its branches."""

    path: str
    node: int
    way: str
    branches: list[Link]

    def begun(self) -> Iterator[str]:
        """Yield the paths of the calls that run while no leaf ends."""
        yield self.path
        for branch in self.branches[: 1 if self.way in ("in_turn", "with_limit") else None]:
            yield from branch.begun()


def generate(seed: int) -> Link:
    """Return the chain of a seed."""
    rng = random.Random(seed)

    def draw(path: str, depth: int) -> Link:
        branches = [draw(f"{path}.{n}", rng.randrange(depth)) for n in range(rng.randint(1, 3) if depth else 0)]
        return Link(path, rng.randrange(N_NODES), rng.choice(_WAYS) if depth else "leaf", branches)

    return draw("0", 3)


async def _await(ref: Any) -> Any:
    return await ref


class Node:
    def reset(self, peers: list[Any]) -> None:
        self.peers = peers
        self.notes: dict[str, str] = {}
        self.is_open = asyncio.Event()

    def open(self) -> None:
        self.is_open.set()

    def all_notes(self) -> dict[str, str]:
        return self.notes

    async def run(self, link: Link) -> None:
        self.notes[link.path] = "begun"
        try:
            await getattr(self, link.way)(link.branches)
        except BaseException:  # With actors, a branch may fail before this call hears of its own cancellation.
            self.notes[link.path] = "cancelled"
            raise
        self.notes[link.path] = "finished"

    def call(self, link: Link) -> Any:
        return self.peers[link.node].run.remote(link)

    async def leaf(self, _branches: list[Link]) -> None:
        await self.is_open.wait()

    async def in_turn(self, branches: list[Link]) -> None:
        for branch in branches:
            await self.call(branch)

    async def with_limit(self, branches: list[Link]) -> None:
        for branch in branches:
            await asyncio.wait_for(self.call(branch), 3600)

    async def gathered(self, branches: list[Link]) -> None:
        await asyncio.gather(*[self.call(branch) for branch in branches])

    async def in_tasks(self, branches: list[Link]) -> None:
        await asyncio.gather(*[_await(self.call(branch)) for branch in branches])

    async def in_group(self, branches: list[Link]) -> None:
        async with vars(asyncio)["TaskGroup"]() as group:
            for branch in branches:
                group.create_task(_await(self.call(branch)))


def _notes_of(nodes: list[Any]) -> dict[str, str]:
    notes = ray.get([node.all_notes.remote() for node in nodes], timeout=PATIENCE_S)
    return {path: note for of_node in notes for path, note in of_node.items()}


def _begin(chain: Link, nodes: list[Any], root: Any) -> Any:
    """Start a chain at ``root``, and return its ref when all calls wait."""
    ray.get([node.reset.remote(nodes) for node in (*nodes, root)], timeout=PATIENCE_S)
    ref = root.run.remote(chain)
    until(lambda: _notes_of([*nodes, root]).keys() == set(chain.begun()))
    return ref


def cancel(chain: Link, nodes: list[Any]) -> dict[str, str]:
    """Cancel a running chain, and return how each of its calls has ended."""
    ray.cancel(_begin(chain, nodes, nodes[chain.node]))
    give_up_s = time.monotonic() + PATIENCE_S / 5
    until(lambda: "begun" not in _notes_of(nodes).values() or time.monotonic() > give_up_s)
    return _notes_of(nodes)


def drop(chain: Link, nodes: list[Any], create: Callable[[], Any]) -> dict[str, str]:
    """Drop the handle and the ref of a running chain's first call, and return how the other calls have ended."""
    _begin(chain, nodes, create())
    for node in nodes:
        node.open.remote()
    until(lambda: _notes_of(nodes).get(chain.branches[-1].path) == "finished")
    until(lambda: "begun" not in _notes_of(nodes).values())
    return _notes_of(nodes)
