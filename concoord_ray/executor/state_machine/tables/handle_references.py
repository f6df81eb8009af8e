"""Object lifetimes: reference counts for unnamed objects, and the creators of named objects that are not detached.

An unnamed object is deleted when its last handle is gone. A *referrer* is the session of a process or object, or a Ray
job, that holds a reference. Objects that are not counted are *permanent*. A process is *giving* a handle while it sends
that handle to other processes, which have not reported their own references yet.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

from concoord_ray.protocol.commands import HandleRef

#: A session, by its id, or a job, by its name.
Referrer = int | str
#: The ``HandleRef.number`` of a reference held by an object: for a handle in its data, and for a handle in its code.
IN_DATA = 0
IN_CODE = 1
#: Stands for the referrers that a recovery may have lost. It is named like a job of no cluster, so it never ends.
LOST_REFERRERS = "/lost"


class ReferenceCounts:
    """Distributed reference counting for unnamed objects, which are deleted when their last handle is gone.

    A session has one ``HandleRef`` for each handle that its process has received. Each reference has its own number, so
    reporting the same handle twice is harmless. Objects that are not listed here are *permanent*: they live until they
    are explicitly deleted.

    A process is *giving* a handle while it sends the handle to other processes. Only the giver keeps the object alive
    until the receivers report their own references. If the giver dies before it reports that it has finished, it is
    unknown whether a receiver has the handle. The giver's job then gets a reference, until that job has ended too. If
    the job is unknown, the object becomes permanent.

    An object that receives a handle has a reference too, under its own session.

    An expired session retains its references, since its process may only be paused. They are removed when its job ends.
    """

    def __init__(self) -> None:
        #: The job of each session that has references, if it is known.
        self.jobs: dict[Any, str] = {}
        #: The counted objects that were still working when their job or its driver ended, each with that job.
        self.left_workers: dict[int, str] = {}
        #: For each session or job: its references, and whether it is giving each handle to other processes.
        self._of_referrer: dict[Referrer, dict[HandleRef, bool]] = {}
        #: For each counted object: (session, number) of its references.
        self._on_object: dict[int, dict[tuple[Referrer, int], None]] = {}

    def __len__(self) -> int:
        return len(self._on_object)

    def __iter__(self) -> Iterator[int]:
        return iter(self._on_object)

    def stored(self) -> tuple[list[int], list[tuple[Referrer, HandleRef, bool]]]:
        """Return the ids of the counted objects, and all references as (session, reference, is being given)."""
        references = [
            (referrer, reference, is_giving)
            for referrer, of_referrer in self._of_referrer.items()
            for reference, is_giving in of_referrer.items()
        ]
        return list(self._on_object), references

    def restore(
        self,
        objects: list[int],
        references: list[tuple[Referrer, HandleRef, bool]],
        jobs: dict[int, str],
        left_workers: dict[int, str],
    ) -> None:
        """Load a snapshot's counted ``objects``, and their ``references`` as (referrer, reference, is giving)."""
        self._of_referrer = {}
        self._on_object = {object_id: {} for object_id in objects}
        self.jobs = jobs  # The Ray job of each session, whose end releases the session's references.
        self.left_workers = left_workers  # The objects that were busy when their job ended, and may have leaked.
        for session, reference, is_giving in references:
            self.add(session, (reference,), is_giving=is_giving)

    def is_permanent(self, object_id: int) -> bool:
        """Return whether an object lives until it is explicitly deleted."""
        return object_id not in self._on_object

    def is_referenced(self, object_id: int) -> bool:
        """Return whether an object is permanent, or some session has a reference to it."""
        return self.is_permanent(object_id) or bool(self._on_object[object_id])

    def has(self, session: Referrer, reference: HandleRef) -> bool:
        """Return whether a session has a reference."""
        return reference in self._of_referrer.get(session, ())

    def references_of(self, session: Referrer) -> tuple[HandleRef, ...]:
        """Return the references of a session."""
        return tuple(self._of_referrer.get(session, ()))

    def referrers_of(self, object_id: int) -> list[Referrer]:
        """Return the sessions and jobs that have a reference to a counted object."""
        return [referrer for referrer, _ in self._on_object[object_id]]

    def job_of(self, referrer: Referrer) -> str:
        """Return the job whose end removes a referrer's references. Empty for an object, or if the job is unknown."""
        return referrer if isinstance(referrer, str) else self.jobs.get(referrer, "")

    def find_unreferenced(self) -> list[int]:
        """Return the counted objects that have no reference."""
        return [object_id for object_id, references in self._on_object.items() if not references]

    def begin(self, session: int, object_id: int, job: str) -> None:
        """Start counting the references to a new object. The session that created it has the first reference."""
        self._on_object[object_id] = {}
        self.add(session, (HandleRef(object_id),), job)

    def begin_unreferenced(self, object_id: int) -> None:
        """Start counting the references to a new object of which no process has a handle."""
        self._on_object[object_id] = {}

    def add(
        self, session: Referrer, references: Collection[HandleRef], job: str = "", *, is_giving: bool = False
    ) -> None:
        """Add references of a session. References to deleted or permanent objects are ignored."""
        for reference in references:
            if reference.object_id in self._on_object:
                self._on_object[reference.object_id][session, reference.number] = None
                of_referrer = self._of_referrer.setdefault(session, {})
                of_referrer[reference] = is_giving or of_referrer.get(reference, False)
                if job:
                    self.jobs[session] = job

    def pin_for_job(self, job: str, objects: Collection[int]) -> None:
        """Keep objects alive until a job has ended. Without a job they become permanent."""
        if job:
            self.add(job, list(map(HandleRef, objects)))
        else:
            self.forget(objects)

    def move(self, session: int, successor: int) -> None:
        """Move the references of a session to the next session of the same process."""
        job = self.jobs.get(session, "")
        for reference in self.references_of(session):
            self.add(successor, (reference,), job, is_giving=self._of_referrer[session][reference])
            self._remove(session, reference)

    def release(self, session: Referrer, references: Collection[HandleRef]) -> list[int]:
        """Remove references of a session. Return the ids of the objects that have lost their last reference."""
        gone = [reference for reference in references if reference in self._of_referrer.get(session, ())]
        for reference in gone:
            self._remove(session, reference)
        return [reference.object_id for reference in gone if not self.is_referenced(reference.object_id)]

    def end(self, session: int) -> list[int]:
        """Remove all references of a session whose process has ended.

        Return the ids of the objects that have lost their last reference.
        """
        given = [
            reference.object_id for reference in self.references_of(session) if self._of_referrer[session][reference]
        ]
        self.pin_for_job(self.jobs.get(session, ""), given)
        return self.release(session, self.references_of(session))

    def end_jobs(self, has_ended: Callable[[str], bool]) -> list[int]:
        """Remove all references of the jobs that have ended, and of their sessions. The result is as for ``end``."""
        referrers = [referrer for referrer in self._of_referrer if has_ended(self.job_of(referrer))]
        return [
            object_id for referrer in referrers for object_id in self.release(referrer, self.references_of(referrer))
        ]

    def record_left_worker(self, object_id: int, job: str) -> None:
        """Record that a counted object is still working after its job has ended."""
        self.left_workers[object_id] = job

    def pin_all(self) -> None:
        """Keep every referenced object alive for ever, since a recovery may have lost other references to it."""
        self.pin_for_job(LOST_REFERRERS, list(filter(self.is_referenced, self)))

    def forget(self, objects: Collection[int]) -> None:
        """Stop counting the references to these objects, because they were deleted or have become permanent."""
        for object_id in objects:
            for session, number in tuple(self._on_object.get(object_id, ())):
                self._remove(session, HandleRef(object_id, number))
            self._on_object.pop(object_id, None)
            self.left_workers.pop(object_id, None)

    def _remove(self, session: Referrer, reference: HandleRef) -> None:
        del self._on_object[reference.object_id][session, reference.number]
        del self._of_referrer[session][reference]
        if not self._of_referrer[session]:
            del self._of_referrer[session]
            self.jobs.pop(session, None)


class NonDetached(dict[int, tuple[int, str]]):
    """For each object that ends with its creator: the creator's latest session, and ``Create.ends_with``."""

    def begin(self, session: int, object_id: int, ends_with: str) -> None:
        """Record that a new object ends with the process of this session."""
        self[object_id] = session, ends_with

    def move(self, last_session: int, session: int) -> None:
        """Record that a process continues with a new session."""
        for object_id, (creator_session, ends_with) in self.items():
            if creator_session == last_session:
                self[object_id] = session, ends_with

    def forget(self, object_id: int) -> None:
        """Remove an object that is being deleted."""
        self.pop(object_id, None)
