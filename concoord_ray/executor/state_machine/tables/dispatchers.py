"""Which objects may call Ray, and which dispatcher serves them. The calls themselves are in the objects (``outgoing``).

An object is **enlisted** when its creator says that it may call Ray, or else at its first call. It belongs to the Ray
job that has created it, until another job **claims** it. A job has one dispatcher at a time.

A claim moves only the later calls. The object stays among those of its **former** job too, until the calls that it has
left there have ended, or their dispatcher has.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from concoord_ray.protocol.callers import JobEnvironment, further_job
from concoord_ray.protocol.commands import ClaimCalls
from concoord_ray.protocol.outgoing import CallNews, Grounds, TaskHistory

#: The term of a job that has no dispatcher.
NO_TERM = 0
#: So many orderly ends of a job's dispatchers, and so many former clusters, are remembered.
_REMEMBERED = 16
#: So many of an object's environments, and of the versions of its tasks, are remembered.
_LONGEST_HISTORY = 1000
_NO_HISTORY = TaskHistory()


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
    #: The terms that have ended in order, so that their tasks were cancelled, and not lost.
    orderly_terms: list[int] = []
    #: The dispatcher's ``Attach.site``; its session, or 0; and the seq of its unanswered ``AwaitOrders``, or 0.
    site: str = ""
    session: int = 0
    awaiting_seq: int = 0
    #: That of the last dispatcher to attach, or of the process that is about to start the first. None if it is unknown.
    environment: JobEnvironment | None = None

    def has_files_for(self, command: ClaimCalls) -> bool:
        """Return whether the dispatcher has files. One of an earlier cluster is gone, though its term may go on."""
        own = self.environment
        return own is not None and own.has_files and (command.is_guest or own.cluster == command.environment.cluster)

    def suits(self, environment: JobEnvironment) -> bool:
        """Return whether the dispatcher will do for a process of its job. A guest's job has no say in that."""
        own = self.environment
        return own is not None and (own == environment or own.cluster != environment.cluster)

    def remove(self, object_id: int) -> None:
        """Remove an object, with the news that wait for it."""
        del self.objects[object_id]
        self.waiting.pop(object_id, None)

    def make_due(self, object_id: int, *, is_news: bool = False) -> None:
        """Have the next exchange look at an object. ``is_news`` asks for that exchange."""
        self.due[object_id] = None
        self.has_news |= is_news

    def clear_due(self, object_id: int) -> None:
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

    def set_session(self, session: int, awaiting_seq: int = 0) -> None:
        """Record the dispatcher's session and its unanswered ``AwaitOrders``."""
        self.session = session
        self.awaiting_seq = awaiting_seq

    def end_term(self, *, is_orderly: bool) -> None:
        """Fence the dispatcher off."""
        if is_orderly and self.term != NO_TERM:
            self.orderly_terms = [*self.orderly_terms[-_REMEMBERED:], self.term]
        self.term = NO_TERM
        self.session = self.awaiting_seq = 0
        self.environment = None


class DispatcherTable(msgspec.Struct, array_like=True):
    """The jobs whose objects call Ray."""

    jobs: dict[str, JobRecord] = {}
    #: The job of each enlisted object.
    job_of: dict[int, str] = {}
    #: The objects that are copies of an earlier state, and must not act before a ``resume``. Few may be enlisted.
    held: dict[int, None] = {}
    last_term: int = NO_TERM
    #: The sites from which the ensemble has moved away. Their dispatchers may not know that yet.
    former_sites: list[str] = []
    #: The former jobs of each object that has any.
    former_jobs: dict[int, list[str]] = {}
    #: The history of each enlisted object. The keys of a family have that of the family.
    histories: dict[int, TaskHistory] = {}

    def enlist(self, object_id: int, job: str, *, is_held: bool) -> None:
        """Add an object."""
        self.job_of[object_id] = job
        self.jobs.setdefault(job, JobRecord()).objects[object_id] = None
        if is_held:
            self.held[object_id] = None

    def remove(self, object_id: int) -> list[JobRecord]:
        """Remove an enlisted object that is deleted, and return the records of its job and of its former jobs."""
        records = [self.jobs[job] for job in (self.job_of.pop(object_id), *self.former_jobs.pop(object_id, ()))]
        for record in records:
            record.remove(object_id)
        self.held.pop(object_id, None)
        self.histories.pop(object_id, None)
        return records

    def hold(self, object_id: int) -> None:
        """Keep an object's calls from leaving."""
        self.held[object_id] = None

    def release(self, object_ids: Iterable[int]) -> list[int]:
        """Hold these objects no longer, and return those that were held."""
        released = [object_id for object_id in dict.fromkeys(object_ids) if object_id in self.held]
        for object_id in released:
            del self.held[object_id]
        return released

    # Environments.

    def job_for(self, job: str, environment: JobEnvironment | None, object_ids: Iterable[int] = ()) -> str:
        """Return the job whose dispatcher is to make calls for a process of ``job`` that has this environment.

        That is a further one if the job's dispatcher has another environment, or is a former one of these objects.
        """
        former = {name for object_id in object_ids for name in self.former_jobs.get(object_id, ())}
        while environment is not None and job in self.jobs and (job in former or not self.jobs[job].suits(environment)):
            job = further_job(job, environment)
        return job

    def expect(self, job: str, environment: JobEnvironment) -> None:
        """Record the environment with which a caller starts the dispatcher of a result of ``job_for``."""
        record = self.jobs.setdefault(job, JobRecord())
        record.environment = record.environment or environment

    def history_of(self, object_id: int) -> TaskHistory:
        """Return the history of an object or a family."""
        return self.histories.get(object_id, _NO_HISTORY)

    def set_history(self, object_id: int, history: TaskHistory) -> None:
        """Give a copy the history of its original."""
        self.histories[object_id] = history

    def note_environment(self, object_id: int, environment: JobEnvironment, *, is_named: bool) -> None:
        """Record the environment of a creator or an upgrade. An unnamed object never waits: no job could find it."""
        history = self.history_of(object_id)
        earlier = [other for other in history.environments[-_LONGEST_HISTORY:] if other.digest != environment.digest]
        needs_files = environment.has_files and is_named
        self.histories[object_id] = replace(history, environments=(*earlier, environment), needs_files=needs_files)

    def note_tasks(self, object_id: int, variables: dict[bytes, str]) -> None:
        """Add the tasks of an object's present class to its ``TaskHistory.variables``."""
        history = self.history_of(object_id)
        if not variables.keys() <= history.variables.keys():
            earlier = dict(list(history.variables.items())[-_LONGEST_HISTORY:])
            self.histories[object_id] = replace(history, variables=earlier | variables)

    def go_without_files(self, object_id: int) -> None:
        """Let an object's calls leave with any dispatcher, until an upgrade brings files again."""
        self.histories[object_id] = replace(self.history_of(object_id), needs_files=False)

    def waits_for_files(self, object_id: int) -> bool:
        """Return whether the calls of an object or a family need files, and its dispatcher is known to have none."""
        if not self.history_of(object_id).needs_files:
            return False
        environment = self.jobs[self.job_of[object_id]].environment
        return environment is not None and not environment.has_files

    def lacks_files(self, object_id: int, command: ClaimCalls) -> bool:
        """Return whether they need files, and have none so far. A job may come before a new cluster's dispatcher."""
        return self.history_of(object_id).needs_files and not self.jobs[self.job_of[object_id]].has_files_for(command)

    def is_upgrade_of_environment(self, object_id: int, command: ClaimCalls) -> bool:
        """Return whether a claim makes its environment the object's present one."""
        if command.grounds < Grounds.UPGRADE or command.is_guest:  # The files of a guest are in the wrong cluster.
            return False
        if command.grounds is Grounds.FORCED_UPGRADE:
            return True
        new = command.environment
        environments = self.history_of(object_id).environments
        if not environments:  # The object may have had files.
            return new.has_files
        *earlier, present = environments
        is_poorer = (present.has_files and not new.has_files) or (bool(present.digest) and not new.digest)
        # An old worker of a rolling deploy repeats its upgrade when it restarts.
        return not is_poorer and all(other.digest != new.digest for other in earlier)

    def change_job(self, object_id: int, job: str) -> None:
        """Give an enlisted object's later calls to another job, which is none of its former ones."""
        self.former_jobs.setdefault(object_id, []).append(self.job_of[object_id])
        self.enlist(object_id, job, is_held=False)

    def leave_former(self, object_id: int, job: str) -> None:
        """Remove an object from a former job, which has none of its calls any more."""
        self.jobs[job].remove(object_id)
        self.jobs[job].due.pop(object_id, None)
        self.former_jobs[object_id].remove(job)
        if not self.former_jobs[object_id]:
            del self.former_jobs[object_id]

    def begin_term(self, job: str, site: str, environment: JobEnvironment | None) -> JobRecord:
        """Give a job a new dispatcher."""
        record = self.jobs.setdefault(job, JobRecord())
        self.last_term += 1
        record.term = self.last_term
        record.site = site
        record.environment = environment or record.environment
        record.due = {}
        return record

    def forget_unused(self) -> None:
        """Forget the jobs that have neither objects nor a dispatcher."""
        self.jobs = {job: record for job, record in self.jobs.items() if record.objects or record.session}

    def move_to(self, site: str, *, is_orderly: bool) -> None:
        """Prepare for a run that starts from this state. After a restart in one cluster, the dispatchers go on."""
        sites = dict.fromkeys([*self.former_sites[-_REMEMBERED:], *(record.site for record in self.jobs.values())])
        self.former_sites = [former for former in sites if former not in (site, "")]
        for record in self.jobs.values():
            if record.site != site or not is_orderly:
                record.end_term(is_orderly=is_orderly)
        self.forget_unused()
