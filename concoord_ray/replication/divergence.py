"""Compare the followers' states with the leader's, and describe the differences for the status (Rule R16)."""

from __future__ import annotations

from collections.abc import Iterable

from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.commands import FaultRecord
from concoord_ray.protocol.executor_results import DigestReport, Divergence, ObjectDigest

#: The most names listed in a message.
_NAMED = 8
#: The reports of this many slots are remembered, so that a slow replica's report can still be compared.
REMEMBERED = 8


class Comparison:
    """Collects the replicas' ``DigestReport`` messages on the leader, and compares them with the leader's own."""

    def __init__(self, me: Member) -> None:
        self._me = me
        self._by_slot: dict[int, dict[Member, DigestReport]] = {}
        self._void_to = 0

    def begin_after(self, slot: int) -> None:
        """Ignore reports up to this slot, because a fault record has since dealt with the states that they describe."""
        self._void_to = max(self._void_to, slot)

    def clear(self) -> None:
        """Forget all reports, because another replica leads. If this one leads again, it gets those that still hold."""
        self._by_slot = {}

    def add(self, replica: Member, report: DigestReport) -> tuple[list[Member], list[Divergence]] | None:
        """Add a report. Return the followers that it shows to differ from the leader, and notes; or None if none."""
        if report.slot <= self._void_to:
            return None
        reports = self._by_slot.setdefault(report.slot, {})
        reports[replica] = report
        for old in sorted(self._by_slot)[:-REMEMBERED]:
            del self._by_slot[old]
        own = reports.get(self._me)
        if own is None:
            return None
        wrong = [each for each in (reports if replica == self._me else [replica]) if _of(reports[each]) != _of(own)]
        if not wrong:
            return None
        ids = {object_id for each in reports.values() for object_id, _ in _of(each) ^ _of(own)}
        by_class: dict[str, list[ObjectDigest]] = {}
        for digest in (digest for each in reports.values() for digest in each.objects if digest.object_id in ids):
            by_class.setdefault(digest.class_name, []).append(digest)
        return wrong, [_of_state(own.slot, name, found) for name, found in (by_class or {"": []}).items()]


def _of(report: DigestReport) -> set[tuple[int, bytes]]:
    """Return a report's digests, each with the id of its object."""
    return {(0, report.rest), *((each.object_id, each.digest) for each in report.objects)}


def _of_state(slot: int, class_name: str, found: list[ObjectDigest]) -> Divergence:
    """Return the note on a class. ``found`` are all replicas' digests of its objects that differ."""
    what = _listed(map(_named, found)) or "sessions, tokens or time"
    text = (
        f"The replicas have diverged at slot {slot} in the state of {what}. The followers take the state of the "
        f"leader, which has answered the calls, so nothing is quarantined."
    )
    reads = _listed(f"{class_name}.{method}" for each in found for method in each.reads)
    writes = _listed(f"{class_name}.{method}" for each in found for method in each.ran)
    # Replicas on which no read has run show whether the other methods do the same everywhere.
    unread = [(each.object_id, each.digest) for each in found if not each.reads]
    n_objects = len({object_id for object_id, _ in unread})
    if reads and len(set(unread)) == n_objects:
        text += (
            f" A @readonly method runs only on the leader, so it must change nothing, not even by a lookup in a "
            f"defaultdict. Take that decorator from the one that does: {reads}."
        )
    if writes and not (reads and len(set(unread)) == n_objects < len(unread)):
        text += f" One of these methods may not do the same on every replica: {writes}."
    return Divergence(slot, class_name, text)


def of_replies(fault: FaultRecord) -> Divergence:
    """Return the note on a replica that has replied otherwise than the leader, and has got another replica's state."""
    text = (
        f"The replicas have diverged: {fault}. The replica has taken the state of one that answered rightly; with none "
        f"left, the object would be quarantined. Methods must do the same on every replica: sort what comes out of a "
        f"set, pass what comes from the machine as arguments, and change nothing in a @readonly method."
    )
    return Divergence(fault.slot, fault.method, text)


def _named(digest: ObjectDigest) -> str:
    return f"object {digest.object_id} ({digest.class_name}{f' {digest.name!r}' if digest.name else ''})"


def _listed(names: Iterable[str]) -> str:
    texts = sorted(set(names))
    more = len(texts) - _NAMED
    return ", ".join(texts[:_NAMED]) + (f" and {more} more" if more > 0 else "")
