"""Which objects may call Ray, and which dispatcher serves them. The calls themselves are in the objects (``outgoing``).

An object is **enlisted** when its creator says that it may call Ray, or else at its first call. It belongs to the Ray
job that has created it, for good, and a job has one dispatcher at a time.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from concoord_ray.protocol.outgoing import CallNews

#: The term of a job that has no dispatcher.
NO_TERM = 0
#: So many orderly ends of a job's dispatchers, and so many former clusters, are remembered.
_REMEMBERED = 16


class JobRecord(msgspec.Struct, array_like=True):
    """The objects of one job, and its dispatcher."""

    objects: dict[int, None] = {}
    #: The objects that the next exchange has to look at. Some may have no orders, and some may be deleted.
    due: dict[int, None] = {}
    #: Whether an object has become due since the last exchange.
    has_news: bool = False
    #: The news for quarantined objects, each with the term that has brought it.
    waiting: dict[int, list[tuple[int, CallNews]]] = {}
    term: int = NO_TERM
    #: The terms that have ended without using up retries.
    orderly_terms: list[int] = []
    #: The dispatcher's ``Attach.site``; its session, or 0; and the seq of its unanswered ``AwaitOrders``, or 0.
    site: str = ""
    session: int = 0
    awaiting_seq: int = 0

    def make_due(self, object_id: int, *, is_news: bool = False) -> None:
        """Have the next exchange look at an object. ``is_news`` asks for that exchange."""
        self.due[object_id] = None
        self.has_news |= is_news

    def end_turn(self, object_id: int) -> None:
        """Undo ``make_due``."""
        del self.due[object_id]

    def begin_exchange(self, news: dict[int, CallNews]) -> None:
        """Add the dispatcher's news to those that wait. Orders are no news from here on, since the answer has them."""
        self.has_news = True
        for object_id, of_object in news.items():
            if object_id in self.objects:
                self.waiting.setdefault(object_id, []).append((self.term, of_object))
            elif of_object.knows_deletion:
                self.due.pop(object_id, None)

    def take_waiting(self, object_id: int) -> list[tuple[int, CallNews]]:
        """Remove and return the news for an object, which becomes due."""
        self.make_due(object_id)
        return self.waiting.pop(object_id)

    def end_exchange(self) -> None:
        """Record that the dispatcher knows whether there are orders."""
        self.has_news = False

    def reach_at(self, session: int, awaiting_seq: int = 0) -> None:
        """Record the dispatcher's session and its unanswered ``AwaitOrders``."""
        self.session = session
        self.awaiting_seq = awaiting_seq

    def end_term(self, *, is_orderly: bool) -> None:
        """Fence the dispatcher off."""
        if is_orderly and self.term != NO_TERM:
            self.orderly_terms = [*self.orderly_terms[-_REMEMBERED:], self.term]
        self.term = NO_TERM
        self.session = self.awaiting_seq = 0


class DispatcherTable(msgspec.Struct, array_like=True):
    """The jobs whose objects call Ray."""

    jobs: dict[str, JobRecord] = {}
    #: The job of each enlisted object.
    job_of: dict[int, str] = {}
    #: The enlisted objects that are copies of an earlier state, and must not act before a ``resume``.
    held: dict[int, None] = {}
    last_term: int = NO_TERM
    #: The sites from which the ensemble has moved away. Their dispatchers may not know that yet.
    former_sites: list[str] = []

    def enlist(self, object_id: int, job: str, *, is_held: bool) -> None:
        """Add an object."""
        self.job_of[object_id] = job
        self.jobs.setdefault(job, JobRecord()).objects[object_id] = None
        if is_held:
            self.held[object_id] = None

    def discharge(self, object_id: int) -> JobRecord:
        """Remove an enlisted object that is deleted, and return the record of its job."""
        record = self.jobs[self.job_of.pop(object_id)]
        del record.objects[object_id]
        record.waiting.pop(object_id, None)
        self.held.pop(object_id, None)
        return record

    def release(self, object_ids: Iterable[int]) -> list[int]:
        """Hold these objects no longer, and return those that were held."""
        released = [object_id for object_id in dict.fromkeys(object_ids) if object_id in self.held]
        for object_id in released:
            del self.held[object_id]
        return released

    def begin_term(self, job: str, site: str) -> JobRecord:
        """Give a job a new dispatcher."""
        record = self.jobs.setdefault(job, JobRecord())
        self.last_term += 1
        record.term = self.last_term
        record.site = site
        record.due = {}
        return record

    def forget_unused(self) -> None:
        """Forget the jobs that have neither objects nor a dispatcher."""
        self.jobs = {job: record for job, record in self.jobs.items() if record.objects or record.session}

    @property
    def unserved(self) -> tuple[str, ...]:
        """The jobs that have objects, and no dispatcher with a session."""
        return tuple(job for job, record in self.jobs.items() if record.objects and not record.session)

    def move_to(self, site: str, *, is_orderly: bool, is_copy: bool) -> None:
        """Prepare for a run that starts from this state. After a restart in one cluster, the dispatchers go on."""
        sites = dict.fromkeys([*self.former_sites[-_REMEMBERED:], *(record.site for record in self.jobs.values())])
        self.former_sites = [former for former in sites if former not in (site, "")]
        for record in self.jobs.values():
            if record.site != site or not is_orderly:
                record.end_term(is_orderly=is_orderly)
        self.forget_unused()
        if is_copy:
            self.held = dict.fromkeys(self.job_of)
