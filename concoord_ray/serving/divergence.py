"""Compare the replicas' digests on the leader, and decide which replicas have diverged."""

from __future__ import annotations

import logging
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from concoord_ray.paxos.messages import Member, View
from concoord_ray.protocol.commands import Verdict
from concoord_ray.protocol.results import DigestReport, Reinstall, ReplyDigest

logger = logging.getLogger(__name__)
M = TypeVar("M", bound=Hashable)
_T = TypeVar("_T")
#: The most names listed in a message.
_NAMED = 8
#: The reports of this many slots are remembered, so that a slow replica's report can still be compared.
_REMEMBERED = 8


def compare(reports: Mapping[M, DigestReport], total: int) -> tuple[tuple[M, ...], str] | None:
    """Return the replicas whose digests differ from the majority's, and a text that describes the difference.

    The list of replicas is empty if no majority agrees. Returns None while all agree, and while missing reports may
    still make a majority. ``reports`` are those of one slot, by replica; ``total`` counts the ensemble's replicas.
    """
    camps: dict[DigestReport, list[M]] = {}
    for member, report in reports.items():
        camps.setdefault(report, []).append(member)
    if len(camps) < 2:
        return None
    largest = max(camps, key=lambda each: len(camps[each]))
    size = len(camps[largest])
    where = f"at slot {largest.slot}: {_difference(largest, camps)}"
    if 2 * size > total:
        minority = tuple(member for camp in camps if camp != largest for member in camps[camp])
        return minority, f"{_listed(minority)} differs from a majority of the replicas {where}"
    if 2 * (size + total - len(reports)) > total:
        return None
    return (), f"The replicas {_listed(reports)} disagree, and no majority of the {total} agrees, {where}"


def _difference(largest: DigestReport, reports: Collection[DigestReport]) -> str:
    """Describe how ``reports`` differ, and which methods may be the cause. ``largest`` is the most common report."""
    methods = sorted({_method(each) for each in _not_in_all(each.replies for each in reports)})
    objects = sorted({(each.object_id, each.class_name) for each in _not_in_all(each.objects for each in reports)})
    since = f"in slots {largest.since} to {largest.slot - 1}"
    parts = []
    if methods:
        parts.append(f"replies of {_listed(methods)} {since}")
    if objects:
        parts.append("the state of " + _listed(f"object {number} ({name})" for number, name in objects))
    if len({each.rest for each in reports}) > 1:
        parts.append("sessions, tokens or time")
    told = f"{'; '.join(parts)}. "
    if objects and not methods:
        classes = {name for _, name in objects}
        called = _listed(sorted({_method(each) for each in largest.replies if each.class_name in classes}))
        called = called or "a method of that class"
        told += f"All replies agree, so one of the methods called {since} is to blame: {called}. "
    return told + (
        "Methods must do the same on every replica: keep all state in the object, sort what comes out of a set, and "
        "pass what comes from files, the network or the machine as arguments."
    )


def _not_in_all(groups: Iterable[tuple[_T, ...]]) -> set[_T]:
    first, *others = map(set, groups)
    return first.union(*others) - first.intersection(*others)


def _method(reply: ReplyDigest) -> str:
    return f"{reply.class_name}.{reply.method}" if reply.method else "one of many methods"


def _listed(names: Iterable[Any]) -> str:
    texts = [str(name) for name in names]
    more = len(texts) - _NAMED
    return ", ".join(texts[:_NAMED]) + (f" and {more} more" if more > 0 else "")


class Comparison:
    """Collects the replicas' ``DigestReport`` messages on the leader, and compares them slot by slot."""

    def __init__(self) -> None:
        self._by_slot: dict[int, dict[Member, DigestReport]] = {}
        self._told: set[tuple[int, Member]] = set()
        self._void_to = 0

    def begin_after(self, slot: int) -> None:
        """Ignore reports up to this slot, because a verdict has since dealt with the states that they describe."""
        self._void_to = max(self._void_to, slot)

    def add(self, replica: Member, report: DigestReport, view: View) -> list[tuple[Member, Reinstall]] | Verdict:
        """Add a replica's report, and return what to do about the differences.

        That is one ``Reinstall`` for each replica that differs from a majority and was not told yet. If no majority
        agrees, it is a verdict.
        """
        if report.slot <= self._void_to:
            return []
        known = self._by_slot.setdefault(report.slot, {})
        known[replica] = report
        for slot in sorted(self._by_slot)[:-_REMEMBERED]:
            del self._by_slot[slot]
            self._told = {(of, member) for of, member in self._told if of != slot}
        latest = {member.index: member for member in known if member.index in view.replicas}
        found = compare({member: known[member] for member in latest.values()}, len(view.replicas))
        if found is None:
            return []
        minority, text = found
        if not minority:
            logger.critical("replicas have diverged: %s", text)
            self.begin_after(report.slot)
            return _verdict([known[member] for member in latest.values()])
        sources = tuple(member for member in latest.values() if member not in minority)
        wrong = [member for member in minority if (report.slot, member) not in self._told]
        self._told.update((report.slot, member) for member in wrong)
        if wrong:
            logger.critical("replicas have diverged: %s", text)
        return [(member, Reinstall(report.slot, sources)) for member in wrong]


def _verdict(reports: Sequence[DigestReport]) -> Verdict:
    """Return the verdict on the objects whose states or replies differ."""
    replies = _not_in_all(each.replies for each in reports)
    # Compare only objects that are in every report: replicas with different sets of objects sample different ones.
    sampled = set.intersection(*({each.object_id for each in report.objects} for report in reports))
    states = {each.object_id for each in _not_in_all(each.objects for each in reports)} & sampled
    objects = (states | {each.object_id for each in replies}) - {0}
    suspects = replies or {each for each in reports[0].replies if each.object_id in objects}
    methods = " or ".join(sorted(set(map(_method, suspects)))[:_NAMED]) or "a method"
    cause = "is not deterministic: the replicas have diverged. Keep all state in the object, and sort sets"
    return Verdict(tuple(sorted(objects)), methods, cause)
