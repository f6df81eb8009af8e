"""Programs of two to five objects that call each other, drawn from a seed. They run as actors or as replicated objects.

A program is a list of rounds. In each, the driver gives one ``Node`` a plan, whose steps may hand further plans to any
node, also to one that is waiting for this. Between rounds the driver may delete a node.

Nothing that a program returns depends on timing. Each call writes to a shelf of its own, which is named by the path
that has led to it. Not even the order of one caller's calls counts, since async actors do not keep it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ray
from ray.exceptions import RayActorError, RayTaskError

from concoord_ray.errors import NoSuchObject, OutcomeUnknown

MOST_NODES = 5
_PATIENCE_S = 150
_SIMPLE_STEPS = ("save", "tell", "tell", "burst", "borrow", "spoil", "fail", "keep", "introduce", "change")
_NESTING_STEPS = ("delegate", "delegate", "fan_out", "escalate")


class Step(NamedTuple):
    """Names a method of ``Visit``, the node that it calls, and the plans that it passes on."""

    action: str
    target: int
    plans: list[list[Step]]


class Round(NamedTuple):
    node: int
    plan: list[Step]
    #: The node that is deleted afterwards.
    deleted: int | None


class Program(NamedTuple):
    n_nodes: int
    rounds: list[Round]


def generate(seed: int) -> Program:
    """Return the program of a seed. One in five deletes a node, since that costs an actor's process."""
    rng = random.Random(seed)
    n_nodes = rng.randint(2, MOST_NODES)

    def draw_plan(depth: int) -> list[Step]:
        steps = []
        for action in rng.choices(_SIMPLE_STEPS + _NESTING_STEPS * depth, k=rng.randint(1, 4)):
            n_plans = (action in _NESTING_STEPS) + (action == "fan_out")
            steps.append(Step(action, rng.randrange(n_nodes), [draw_plan(depth - 1) for _ in range(n_plans)]))
        return steps

    alive = list(range(n_nodes))
    rounds = []
    for number in range(3):
        node = rng.choice(alive)
        deleted = alive.pop(rng.randrange(n_nodes)) if number == 0 and seed % 5 == 0 else None
        rounds.append(Round(node, draw_plan(2), deleted))
    return Program(n_nodes, rounds)


def execute(program: Program, nodes: list[Any], delete: Callable[[Any], object]) -> list[Any]:
    """Run a program, and return the result of each round, and the shelves after it."""
    ray.get([node.reset.remote(index, nodes) for index, node in enumerate(nodes)], timeout=_PATIENCE_S)
    alive = dict(enumerate(nodes))
    seen = []
    for number, (index, plan, deleted) in enumerate(program.rounds):
        seen.append(ray.get(nodes[index].run.remote(str(number), plan, Parcel()), timeout=_PATIENCE_S))
        seen.append(ray.get([node.settle.remote() for node in alive.values()], timeout=_PATIENCE_S))
        seen.append(ray.get([node.all_shelves.remote() for node in alive.values()], timeout=_PATIENCE_S))
        if deleted is not None:
            delete(alive.pop(deleted))
    return seen


@dataclass
class Parcel:
    """A mutable argument."""

    marks: list[str] = field(default_factory=list)


class Refused(Exception):
    def __init__(self, path: str, parcel: Parcel) -> None:
        super().__init__(path, parcel)
        self.parcel = parcel


async def outcome_of(awaitable: Any) -> Any:
    """Return a value, or what a program may rely on of an error."""
    try:
        return await awaitable
    except Refused as error:
        return "refused", error.parcel, isinstance(error, RayTaskError)
    except RayActorError:
        return "gone"
    except OutcomeUnknown as error:
        # An actor passes on the error of a dead callee. An object makes it the cause, since its own call has begun.
        if isinstance(error, RayTaskError) and isinstance(error.cause.__cause__, NoSuchObject):
            return "gone"
        raise


class Node:
    """One object of a program."""

    def reset(self, index: int, peers: list[Any]) -> None:
        """Begin a program. This is no constructor, so that an actor serves many."""
        self.index = index
        self.peers = peers
        self.shelves: dict[str, list[Any]] = {}
        self.kept_refs: dict[str, Any] = {}
        #: The callees of the calls whose refs were dropped, by their paths.
        self.told: dict[str, Any] = {}
        self.arrivals: dict[str, asyncio.Event] = {}

    async def run(self, path: str, plan: list[Step], parcel: Parcel, fails_at: Any = None) -> list[Any]:
        visit = Visit(self, path, parcel)
        results = []
        for number, step in enumerate(plan):
            action = getattr(visit, step.action)
            results.append((step.action, await outcome_of(action(self.peers[step.target], step))))
            parcel.marks.append(f"{path}:{number}")
        if fails_at is not None:
            await fails_at.refuse.remote(path, parcel)
        return results

    async def settle(self) -> dict[str, Any]:
        """Wait for the calls that earlier methods have not awaited. Return the outcomes of those that they kept."""
        for path, peer in self.told.items():
            await outcome_of(peer.wait_for.remote(path))
        self.told.clear()
        return {path: await outcome_of(ref) for path, ref in self.kept_refs.items()}

    def put(self, path: str, value: Any) -> list[Any]:
        self.shelves.setdefault(path, []).append(value)
        if path in self.arrivals:
            self.arrivals.pop(path).set()
        return self.shelves[path]

    async def wait_for(self, path: str) -> None:
        if path not in self.shelves:
            await self.arrivals.setdefault(path, asyncio.Event()).wait()

    def all_shelves(self) -> dict[str, list[Any]]:
        return self.shelves

    def scribble(self, parcels: list[Parcel]) -> list[Parcel]:
        parcels[0].marks.append(f"scribbled by {self.index}")
        return parcels

    def refuse(self, path: str, parcel: Parcel) -> None:
        self.put(path, "refusal")
        raise Refused(path, parcel)

    def neighbours(self, caller: dict[str, Any]) -> list[Any]:
        return [caller["handle"], self.peers[self.index - 1]]


@dataclass
class Visit:
    """The steps of one plan. The parcel changes after each."""

    node: Node
    path: str
    parcel: Parcel

    def _new_path(self, branch: int = 0) -> str:
        return f"{self.path}/{len(self.parcel.marks)}.{branch}"

    async def change(self, _peer: Any, _step: Step) -> None:
        await asyncio.sleep(0)
        self.parcel.marks.reverse()

    async def save(self, peer: Any, _step: Step) -> Any:
        return await peer.put.remote(self._new_path(), value=self.parcel)

    async def tell(self, peer: Any, _step: Step) -> None:
        batch = [self.parcel]
        peer.put.remote(self._new_path(), batch)
        batch.clear()
        self.node.told[self._new_path()] = peer

    async def burst(self, peer: Any, _step: Step) -> Any:
        weights = {"n": 0}
        refs = []
        for branch in range(3):
            weights["n"] += 1
            refs.append(peer.put.remote(self._new_path(branch), weights))
        return await asyncio.gather(*refs)

    async def borrow(self, peer: Any, _step: Step) -> Any:
        shelf = await peer.put.remote(self._new_path(), "lent")
        shelf.append("the borrower's own")
        return shelf

    async def spoil(self, peer: Any, _step: Step) -> Any:
        first, second = await peer.scribble.remote([self.parcel, self.parcel])
        return second, first is second, first is self.parcel

    async def fail(self, peer: Any, _step: Step) -> None:
        await peer.refuse.remote(self._new_path(), self.parcel)

    async def keep(self, peer: Any, _step: Step) -> None:
        method = peer.put if len(self.parcel.marks) % 2 else peer.refuse
        self.node.kept_refs[self._new_path()] = method.remote(self._new_path(), self.parcel)

    async def introduce(self, peer: Any, _step: Step) -> Any:
        me = self.node.peers[self.node.index]
        handles = await peer.neighbours.remote({"handle": me})
        indices = [self.node.peers.index(each) for each in handles]
        return indices, await handles[1].put.remote(self._new_path(), "hello")

    async def delegate(self, peer: Any, step: Step) -> Any:
        return await peer.run.remote(self._new_path(), step.plans[0], self.parcel)

    async def escalate(self, peer: Any, step: Step) -> None:
        """Get an error through a node that does not catch it."""
        await peer.run.remote(self._new_path(), step.plans[0], self.parcel, fails_at=self.node.peers[step.target - 1])

    async def fan_out(self, _peer: Any, step: Step) -> Any:
        refs = [
            self.node.peers[step.target - branch].run.remote(self._new_path(branch), plan, self.parcel)
            for branch, plan in enumerate(step.plans)
        ]
        return await asyncio.gather(*map(outcome_of, refs))
