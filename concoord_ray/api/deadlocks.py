"""Find the callers that wait for each other, in a ``WaitGraph``. This runs in the observer, not in the ensemble.

A caller is *stuck* if one of its calls cannot be granted even when all callers that are not stuck have released what
they hold. So a cycle through a semaphore is no deadlock while another holder can still free enough permits. This is
Holt's reduction of a resource graph ("Some Deadlock Properties of Computer Systems", 1972). A deadlock is a strongly
connected set of stuck callers, without those that only wait behind it.

The search runs twice. The first run leaves out every wait and every hold that may end by itself, so its deadlocks are
certain. The second run takes all, and what only it finds comes with a doubt. The graph is of one moment of the log, so
no cycle is pieced together from waits that never existed at the same time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Union

from concoord_ray.protocol.reports import Contended, Deadlock, Holder, ObjectUse, Waiting

#: A session, and a caller's name in it.
_Owner = tuple[int, str]
#: A caller, or the index of a ``Contended``.
_Node = Union[_Owner, int]


def find_deadlocks(contended: Sequence[Contended]) -> tuple[Deadlock, ...]:
    """Return the deadlocks among the holders of these primitives, the certain ones first."""
    certain = list(_cycles(_stuck(contended, is_strict=True)))
    found = [Deadlock(tuple(_uses(contended, nodes, is_strict=True))) for nodes in certain]
    known = {node for nodes in certain for node in nodes if not isinstance(node, int)}
    for nodes in _cycles(_stuck(contended, is_strict=False)):
        uses = tuple(_uses(contended, nodes, is_strict=False))
        waits = [waiting for use in uses for waiting in use.waiting]
        # A caller that starts several acquires of one lock by ``.remote()`` only queues up behind itself.
        is_queueing = len(set(map(_owner, waits))) == 1 and not any(waiting.is_blocked for waiting in waits)
        if known.isdisjoint(nodes) and not is_queueing:
            found.append(Deadlock(uses, _doubt(contended, nodes, waits)))
    return tuple(found)


def _owner(who: Holder | Waiting) -> _Owner:
    return who.session, who.owner


def _doubt_of_wait(waiting: Waiting) -> str:
    """Return why a caller may release something although this call waits, or "" if it cannot."""
    if waiting.has_timeout:
        return "one of the calls has a timeout"
    return "" if waiting.is_blocked else "one of the callers has only started its call, as by .remote(), and may go on"


def _doubt_of_hold(primitive: Contended, holder: Holder) -> str:
    """Return why a grant may end although its holder is stuck, or "" if it cannot."""
    if primitive.has_ttl:
        return "one of the grants has a ttl"
    if primitive.may_be_signal and not holder.in_block:
        return "one of the grants was taken without a with block, and another caller may be meant to release it"
    return ""


def _doubt(contended: Sequence[Contended], nodes: set[_Node], waits: Iterable[Waiting]) -> str:
    """Return the first reason why a cycle may end by itself."""
    primitives = [contended[index] for index in sorted(node for node in nodes if isinstance(node, int))]
    of_holds = (_doubt_of_hold(each, holder) for each in primitives for holder in each.holders)
    return next(filter(None, (*map(_doubt_of_wait, waits), *of_holds)), "a holder outside of the cycle may go on")


def _stuck(contended: Sequence[Contended], *, is_strict: bool) -> dict[_Node, list[_Node]]:
    """Return the edges from each stuck caller to the primitives that it cannot get, and on to their stuck holders."""
    #: For each primitive, how much each caller's wait still lacks.
    lacking = [
        {_owner(waiting): amount for waiting, amount in each.needs if not (is_strict and _doubt_of_wait(waiting))}
        for each in contended
    ]
    n_waits = Counter(owner for waits in lacking for owner in waits)
    #: The grants that are taken to stay, by caller, and those that will be released; each as (primitive, amount).
    kept: dict[_Owner, list[tuple[int, int]]] = defaultdict(list)
    released: list[tuple[int, int]] = []
    for index, each in enumerate(contended):
        for holder in each.holders:
            stays = n_waits[_owner(holder)] and not (is_strict and _doubt_of_hold(each, holder))
            (kept[_owner(holder)] if stays else released).append((index, holder.depth))
    while released:
        index, amount = released.pop()
        for owner in list(lacking[index]):
            lacking[index][owner] -= amount
            if lacking[index][owner] <= 0:
                del lacking[index][owner]
                n_waits[owner] -= 1
                released += () if n_waits[owner] else kept.pop(owner, ())
    edges: dict[_Node, list[_Node]] = defaultdict(list)
    for index, waits in enumerate(lacking):
        for owner in waits:
            edges[owner].append(index)
    for owner, grants in kept.items():
        for index, _ in grants:
            edges[index].append(owner)
    return edges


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
    path = [] if start in seen else [(start, iter(edges.get(start, ())))]
    seen.add(start)
    while path:
        following = next((each for each in path[-1][1] if each not in seen), None)
        if following is None:
            yield path.pop()[0]
        else:
            seen.add(following)
            path.append((following, iter(edges.get(following, ()))))


def _uses(contended: Sequence[Contended], nodes: set[_Node], *, is_strict: bool) -> Iterator[ObjectUse]:
    """Yield the primitives of one cycle, each with its holders and waiters in that cycle."""
    for index in sorted(node for node in nodes if isinstance(node, int)):
        each = contended[index]
        holders = tuple(holder for holder in each.holders if _owner(holder) in nodes)
        waiting = tuple(
            one for one, _ in each.needs if _owner(one) in nodes and not (is_strict and _doubt_of_wait(one))
        )
        yield ObjectUse(each.object_id, each.name, each.class_name, len(holders), len(waiting), holders, waiting)
