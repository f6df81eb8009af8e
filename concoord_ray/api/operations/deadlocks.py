"""Detect deadlocks in a ``WaitGraph`` of callers and primitives (locks, semaphores). This runs in the client.

A caller is *stuck* if one of its calls cannot be granted even when all callers that are not stuck have released what
they hold. So a cycle through a semaphore is no deadlock while another holder can still free enough permits. This is
Holt's reduction of a resource graph ("Some Deadlock Properties of Computer Systems", 1972). A deadlock is a strongly
connected component of stuck callers, excluding callers that merely wait behind it.

The search runs twice. The *strict* pass omits every wait and hold that may end by itself, as by a timeout or a ttl, so
its deadlocks are certain. The second pass includes everything, and its additional deadlocks come with a *caveat*: why
they may resolve. The graph describes one log position, so no cycle is pieced together from waits that never coexisted.
Its nodes are callers (*owners*: a session and a thread or task), and primitives (int indices into ``contended``).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Union

from concoord_ray.protocol.reports import Contended, Deadlock, Holder, ObjectUse, Waiting

#: A session, and a caller's name in it.
_Owner = tuple[int, str]
#: A caller, or the index of a ``Contended``.
_Node = Union[_Owner, int]


def find_deadlocks(contended: Sequence[Contended]) -> tuple[Deadlock, ...]:
    """Return the deadlocks among the holders and waiters of these primitives, certain deadlocks first."""
    certain = list(_cycles(_stuck_graph(contended, is_strict=True)))
    deadlocks = [Deadlock(tuple(_cycle_objects(contended, cycle, is_strict=True))) for cycle in certain]
    reported_callers = {node for cycle in certain for node in cycle if not isinstance(node, int)}
    for cycle in _cycles(_stuck_graph(contended, is_strict=False)):
        objects = tuple(_cycle_objects(contended, cycle, is_strict=False))
        waits = [waiting for use in objects for waiting in use.waiting]
        # A caller that starts several acquires of one lock with ``.remote()`` merely queues behind itself.
        is_queueing = len(set(map(_owner, waits))) == 1 and not any(waiting.is_blocked for waiting in waits)
        if reported_callers.isdisjoint(cycle) and not is_queueing:  # Skip cycles that overlap a certain deadlock.
            deadlocks.append(Deadlock(objects, _cycle_caveat(contended, cycle, waits)))
    return tuple(deadlocks)


def _owner(who: Holder | Waiting) -> _Owner:
    return who.session, who.owner


def _wait_caveat(waiting: Waiting) -> str:
    """Return why a waiting caller may still make progress and release something, or "" if it cannot."""
    if waiting.has_timeout:
        return "one of the calls has a timeout"
    return "" if waiting.is_blocked else "one of the callers has only started its call, as by .remote(), and may go on"


def _hold_caveat(primitive: Contended, holder: Holder) -> str:
    """Return why a grant may end although its holder is stuck, or "" if it cannot."""
    if primitive.has_ttl:
        return "one of the grants has a ttl"
    if primitive.may_be_signal and not holder.in_block:
        return "one of the grants was taken without a with block, and another caller may be meant to release it"
    return ""


def _cycle_caveat(contended: Sequence[Contended], cycle: set[_Node], waits: Iterable[Waiting]) -> str:
    """Return the first reason why a cycle may end by itself."""
    caveats = [_wait_caveat(waiting) for waiting in waits]
    for primitive in _primitives_in(contended, cycle):
        caveats += [_hold_caveat(primitive, holder) for holder in primitive.holders]
    return next(filter(None, caveats), "a holder outside of the cycle may go on")


def _primitives_in(contended: Sequence[Contended], cycle: set[_Node]) -> list[Contended]:
    return [contended[index] for index in sorted(node for node in cycle if isinstance(node, int))]


def _counted_waits(primitive: Contended, *, is_strict: bool) -> list[tuple[Waiting, int]]:
    """Return a primitive's waits, each with the amount it needs. If strict, omit those that may end anyway."""
    if not is_strict:
        return list(primitive.needs)
    return [(waiting, amount) for waiting, amount in primitive.needs if not _wait_caveat(waiting)]


class _Hold(NamedTuple):
    """An amount that a caller holds of the primitive with this index."""

    primitive: int
    amount: int


def _stuck_graph(contended: Sequence[Contended], *, is_strict: bool) -> dict[_Node, list[_Node]]:
    """Build the wait-for graph: from each stuck caller to the primitives it awaits, and on to their stuck holders.

    Holds of callers that are not waiting count as released, as do holds that may end by themselves if ``is_strict``.
    """
    # For each primitive, the amount that each waiting caller still needs.
    needed = [
        {_owner(waiting): amount for waiting, amount in _counted_waits(primitive, is_strict=is_strict)}
        for primitive in contended
    ]
    waiting_callers = {owner for waits in needed for owner in waits}
    held: dict[_Owner, list[_Hold]] = defaultdict(list)
    released: list[_Hold] = []
    for index, primitive in enumerate(contended):
        for holder in primitive.holders:
            may_end_by_itself = is_strict and _hold_caveat(primitive, holder)
            if _owner(holder) in waiting_callers and not may_end_by_itself:
                held[_owner(holder)].append(_Hold(index, holder.depth))  # ``depth`` counts permits or reentries.
            else:
                released.append(_Hold(index, holder.depth))
    _reduce(needed, held, released)
    edges: dict[_Node, list[_Node]] = defaultdict(list)
    for index, waits in enumerate(needed):
        for owner in waits:
            edges[owner].append(index)
    for owner, holds in held.items():
        for hold in holds:
            edges[hold.primitive].append(owner)
    return edges


def _reduce(needed: list[dict[_Owner, int]], held: dict[_Owner, list[_Hold]], released: list[_Hold]) -> None:
    """Reduce the graph: grant the waits that ``released`` satisfies, and release the holds of unblocked callers.

    Afterwards ``needed`` contains only the waits, and ``held`` only the holds, of stuck callers.
    """
    n_waits = Counter(owner for waits in needed for owner in waits)
    while released:
        hold = released.pop()
        waits = needed[hold.primitive]
        # Credit the full amount to every waiter: the first waiter to get it would release it for the next.
        for owner in list(waits):
            waits[owner] -= hold.amount
            if waits[owner] <= 0:
                del waits[owner]
                n_waits[owner] -= 1
                if n_waits[owner] == 0:
                    released += held.pop(owner, [])


def _cycles(edges: Mapping[_Node, list[_Node]]) -> Iterator[set[_Node]]:
    """Yield the strongly connected components with more than one node (Kosaraju's algorithm)."""
    backwards: dict[_Node, list[_Node]] = defaultdict(list)
    for node, targets in edges.items():
        for target in targets:
            backwards[target].append(node)
    seen: set[_Node] = set()
    finished = [node for start in edges for node in _depth_first(edges, start, seen)]
    seen.clear()
    for start in reversed(finished):
        if len(component := set(_depth_first(backwards, start, seen))) > 1:
            yield component


def _depth_first(edges: Mapping[_Node, list[_Node]], start: _Node, seen: set[_Node]) -> Iterator[_Node]:
    """Yield the nodes that ``start`` reaches and that are not yet in ``seen``, each after its successors."""
    if start in seen:
        return
    seen.add(start)
    # An explicit stack, since a chain of waits may be longer than Python's limit of recursion.
    path = [(start, iter(edges.get(start, ())))]
    while path:
        node, successors = path[-1]
        following = next((successor for successor in successors if successor not in seen), None)
        if following is None:
            path.pop()
            yield node
        else:
            seen.add(following)
            path.append((following, iter(edges.get(following, ()))))


def _cycle_objects(contended: Sequence[Contended], cycle: set[_Node], *, is_strict: bool) -> Iterator[ObjectUse]:
    """Yield the primitives of one cycle, each with its holders and waiters in that cycle."""
    for primitive in _primitives_in(contended, cycle):
        holders = tuple(holder for holder in primitive.holders if _owner(holder) in cycle)
        waits = _counted_waits(primitive, is_strict=is_strict)
        waiters = tuple(waiting for waiting, _ in waits if _owner(waiting) in cycle)
        yield ObjectUse(
            object_id=primitive.object_id,
            name=primitive.name,
            class_name=primitive.class_name,
            n_holders=len(holders),
            n_waiting=len(waiters),
            holders=holders,
            waiting=waiters,
        )
