"""Compare the replicas' digests on the leader, and decide which replicas have diverged."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from concoord_ray.paxos.messages import Member, View
from concoord_ray.protocol.commands import Verdict
from concoord_ray.protocol.results import DigestReport, ReplyDigest

M = TypeVar("M", bound=Hashable)
_T = TypeVar("_T")
#: The most names listed in a message.
_NAMED = 8
#: The reports of this many slots are remembered, so that a slow replica's report can still be compared.
REMEMBERED = 8
ADVICE = (
    "Methods must do the same on every replica: keep all state in the object, sort what comes out of a set, pass what "
    "comes from files, the network or the machine as arguments, and change nothing in a @readonly method."
)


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
    return (), f"{_listed(reports)} disagree, and no majority of the {total} agrees, {where}"


def _difference(largest: DigestReport, reports: Collection[DigestReport]) -> str:
    """Describe how ``reports`` differ, and which methods may be the cause. ``largest`` is the most common report."""
    replies = _not_in_all(each.replies for each in reports)
    states = {each.object_id for each in _not_in_all(each.objects for each in reports)}
    classes = {each.object_id: each.class_name for each in replies}
    names = {}
    for each in (each for report in reports for each in report.objects):
        classes[each.object_id], names[each.object_id] = each.class_name, f" {each.name!r}" if each.name else ""

    def objects(ids: Iterable[int]) -> str:
        return _listed(f"object {each} ({classes[each]}{names.get(each, '')})" for each in sorted(ids))

    since = f"in slots {largest.since} to {largest.slot - 1}"
    parts = []
    if replies:
        called = objects({each.object_id for each in replies} - {0})
        parts.append(f"replies of {_listed(sorted(set(map(_method, replies))))} {since}{called and f', by {called}'}")
    if states:
        parts.append(f"the state of {objects(states)}")
    if len({each.rest for each in reports}) > 1:
        parts.append("sessions, tokens or time")
    told = f"{'; '.join(parts)}."
    if states and not replies:
        called = _listed(sorted({_method(each) for each in largest.replies if each.object_id in states}))
        told += f" All replies agree, so one of the methods called {since} is to blame: {called}." if called else ""
    return told


def _not_in_all(groups: Iterable[tuple[_T, ...]]) -> set[_T]:
    first, *others = map(set, groups)
    return first.union(*others) - first.intersection(*others)


def _method(reply: ReplyDigest) -> str:
    return f"{reply.class_name}.{reply.method}" if reply.method else "one of many methods"


def _listed(names: Iterable[Any]) -> str:
    texts = [str(name) for name in names]
    more = len(texts) - _NAMED
    return ", ".join(texts[:_NAMED]) + (f" and {more} more" if more > 0 else "")


class Difference(NamedTuple):
    """A difference between the replicas' states at one slot, and its remedy."""

    slot: int
    text: str
    #: The replicas that must restore a snapshot, and the majority that they take it from.
    wrong: tuple[Member, ...] = ()
    right: tuple[Member, ...] = ()
    #: If no majority agrees, the verdict on the objects that differ.
    verdict: Verdict | None = None


class Comparison:
    """Collects the replicas' ``DigestReport`` messages on the leader, and compares them slot by slot."""

    def __init__(self, patience_s: float) -> None:
        """Replicas that disagree wait for ``patience_s`` for the reports that might make a majority."""
        self._patience_s = patience_s
        self._by_slot: dict[int, dict[Member, DigestReport]] = {}
        self._told: set[tuple[int, Member]] = set()
        self._void_to = 0
        #: The first slot whose reports differ and wait for more, and since when.
        self._open: tuple[int, float] | None = None

    def begin_after(self, slot: int) -> None:
        """Ignore reports up to this slot, because a verdict has since dealt with the states that they describe."""
        self._void_to = max(self._void_to, slot)
        if self._open is not None and self._open[0] <= slot:
            self._open = None

    def clear(self) -> None:
        """Forget all reports, because another replica leads. If this one leads again, it gets those that still hold."""
        self._by_slot, self._told, self._open = {}, set(), None

    def add(self, replica: Member, report: DigestReport, view: View, now_s: float) -> Difference | None:
        """Add a replica's report. Return the difference that it shows, unless that is known or needs more reports."""
        slot = report.slot
        if slot <= self._void_to:
            return None
        self._by_slot.setdefault(slot, {})[replica] = report
        reports = self._reports(slot, view)
        found = compare(reports, len(view.replicas))
        if found is None and len(set(reports.values())) > 1:
            self._open = self._open or (slot, now_s)
        elif self._open is not None and self._open[0] == slot:
            self._open = None
        for old in sorted(self._by_slot)[:-REMEMBERED]:
            if self._open is None or old != self._open[0]:
                del self._by_slot[old]
                self._told = {(of, member) for of, member in self._told if of != old}
        if found is None:
            return None
        minority, text = found
        if not minority:
            return Difference(slot, text, verdict=_verdict(list(reports.values())))
        wrong = tuple(member for member in minority if (slot, member) not in self._told)
        self._told.update((slot, member) for member in wrong)
        return Difference(slot, text, wrong, tuple(each for each in reports if each not in minority)) if wrong else None

    def overdue(self, view: View, now_s: float) -> Difference | None:
        """Return a verdict on a difference that no further report has settled in time.

        The missing replica may be dead, or have restored a later snapshot, so its report may never come.
        """
        if self._open is None or now_s - self._open[1] < self._patience_s:
            return None
        slot, self._open = self._open[0], None
        reports = self._reports(slot, view)
        if len(set(reports.values())) < 2:
            return None
        where = f"at slot {slot}: {_difference(next(iter(reports.values())), set(reports.values()))}"
        text = f"{_listed(reports)} disagree, and the others have not reported, {where}"
        return Difference(slot, text, verdict=_verdict(list(reports.values())))

    def _reports(self, slot: int, view: View) -> dict[Member, DigestReport]:
        """Return the reports of a slot, from the latest incarnation of each replica of the view."""
        known = self._by_slot[slot]
        latest = {member.index: member for member in known if member.index in view.replicas}
        return {member: known[member] for member in latest.values()}


def _verdict(reports: Sequence[DigestReport]) -> Verdict:
    """Return the verdict on the objects whose states or replies differ."""
    replies = _not_in_all(each.replies for each in reports)
    # Compare only objects that are in every report: replicas with different sets of objects sample different ones.
    sampled = set.intersection(*({each.object_id for each in report.objects} for report in reports))
    states = {each.object_id for each in _not_in_all(each.objects for each in reports)} & sampled
    objects = (states | {each.object_id for each in replies}) - {0}
    suspects = replies or {each for each in reports[0].replies if each.object_id in objects}
    methods = " or ".join(sorted(set(map(_method, suspects)))[:_NAMED]) or "a method"
    cause = "is not deterministic: the replicas have diverged. The notes of concoord.status() say more"
    return Verdict(tuple(sorted(objects)), methods, cause)
