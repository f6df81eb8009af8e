"""The table of objects that may call Ray, and of the dispatchers that submit their calls (see ``outgoing``).

A **dispatcher** is an actor of a Ray job, and a job has one at a time, identified by its **term**. In an *exchange* it
delivers *completions* and fetches new *requests*. Tasks run in the job's *environment*, which may include *files*
(uploaded code). A *guest* job runs in a different Ray cluster from the ensemble.

An object is **registered** when its creator declares that it may call Ray, or else at its first call. It belongs to the
job that created it, until another job **claims** it. A claim moves only future calls. The object also stays listed in
its **previous** job, until its calls there have finished or that job's dispatcher has ended.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from concoord_ray.protocol.callers import JobEnvironment, extra_job_name
from concoord_ray.protocol.commands import ClaimCalls
from concoord_ray.protocol.outgoing import Completions, Grounds, TaskHistory

#: The term of a job that has no dispatcher.
NO_TERM = 0
#: How many clean shutdowns of a job's dispatchers, and how many previous clusters, are remembered.
_REMEMBERED = 16
#: How many of an object's environments, and of its task versions, are remembered.
_MAX_HISTORY = 1000
_NO_HISTORY = TaskHistory()


class JobRecord(msgspec.Struct, array_like=True):
    """The objects of one job, and its dispatcher."""

    objects: dict[int, None] = {}
    #: The objects that the next exchange has to poll. Some may have no requests, and some may be deleted.
    due: dict[int, None] = {}
    #: Whether an object has become due since the last exchange.
    has_news: bool = False
    #: The undelivered completions for quarantined objects, each with the term in which it arrived.
    waiting: dict[int, list[tuple[int, Completions]]] = {}
    term: int = NO_TERM
    #: The terms that ended in a clean shutdown, so that their tasks were cancelled, and not lost.
    orderly_terms: list[int] = []
    #: The dispatcher's ``Attach.site``; its session, or 0; and the seq of its unanswered ``AwaitRequests``, or 0.
    site: str = ""
    session: int = 0
    awaiting_seq: int = 0
    #: The environment of the last dispatcher to attach, or of the process about to start the first. None if unknown.
    environment: JobEnvironment | None = None

    def has_files_for(self, command: ClaimCalls) -> bool:
        """Return whether the dispatcher has files. A previous cluster's dispatcher is gone, even if its term is not."""
        current = self.environment
        return (
            current is not None
            and current.has_files
            and (command.is_guest or current.cluster == command.environment.cluster)
        )

    def suits(self, environment: JobEnvironment) -> bool:
        """Return whether the dispatcher can serve a process with this environment. A guest's is always accepted."""
        current = self.environment
        return current is not None and (current == environment or current.cluster != environment.cluster)

    def remove(self, object_id: int) -> None:
        """Remove an object, with its undelivered completions."""
        del self.objects[object_id]
        self.waiting.pop(object_id, None)

    def make_due(self, object_id: int, *, needs_exchange: bool = False) -> None:
        """Have the next exchange poll an object. With ``needs_exchange``, also ask the dispatcher for that exchange."""
        self.due[object_id] = None
        self.has_news |= needs_exchange

    def clear_due(self, object_id: int) -> None:
        """Undo ``make_due``."""
        del self.due[object_id]

    def begin_exchange(self, completions: dict[int, Completions]) -> None:
        """Queue the dispatcher's completions. New requests need no wake-up until ``end_exchange``, which sends them."""
        self.has_news = True
        for object_id, of_object in completions.items():
            if object_id in self.objects:
                self.waiting.setdefault(object_id, []).append((self.term, of_object))
            elif of_object.knows_deletion:
                self.due.pop(object_id, None)

    def take_waiting(self, object_id: int) -> list[tuple[int, Completions]]:
        """Remove and return an object's undelivered completions, and make the object due."""
        self.make_due(object_id)
        return self.waiting.pop(object_id)

    def end_exchange(self) -> None:
        """Record that the dispatcher is up to date on pending requests."""
        self.has_news = False

    def set_session(self, session: int, awaiting_seq: int = 0) -> None:
        """Record the dispatcher's session and its unanswered ``AwaitRequests``."""
        self.session = session
        self.awaiting_seq = awaiting_seq

    def end_term(self, *, is_orderly: bool) -> None:
        """End the term, which fences the dispatcher."""
        if is_orderly and self.term != NO_TERM:
            self.orderly_terms = [*self.orderly_terms[-_REMEMBERED:], self.term]
        self.term = NO_TERM
        self.session = self.awaiting_seq = 0
        self.environment = None


class DispatcherTable(msgspec.Struct, array_like=True):
    """The jobs whose objects call Ray."""

    jobs: dict[str, JobRecord] = {}
    #: The job of each registered object.
    job_of: dict[int, str] = {}
    #: The restored copies, whose calls are held until a ``resume``. They need not be registered.
    held: dict[int, None] = {}
    last_term: int = NO_TERM
    #: The sites (clusters) that the ensemble has left. Their dispatchers may not know that yet.
    former_sites: list[str] = []
    #: The previous jobs of each object that has any.
    former_jobs: dict[int, list[str]] = {}
    #: The history of each registered object. The keys of a family use the family's history.
    histories: dict[int, TaskHistory] = {}

    def register(self, object_id: int, job: str, *, is_held: bool) -> None:
        """Register an object with a job."""
        self.job_of[object_id] = job
        self.jobs.setdefault(job, JobRecord()).objects[object_id] = None
        if is_held:
            self.held[object_id] = None

    def remove(self, object_id: int) -> list[JobRecord]:
        """Unregister a deleted object, and return the records of its current and previous jobs."""
        records = [self.jobs[job] for job in (self.job_of.pop(object_id), *self.former_jobs.pop(object_id, ()))]
        for record in records:
            record.remove(object_id)
        self.held.pop(object_id, None)
        self.histories.pop(object_id, None)
        return records

    def hold(self, object_id: int) -> None:
        """Hold back an object's calls until ``release``."""
        self.held[object_id] = None

    def release(self, object_ids: Iterable[int]) -> list[int]:
        """Stop holding these objects' calls, and return the ids of the objects that were held."""
        released = [object_id for object_id in dict.fromkeys(object_ids) if object_id in self.held]
        for object_id in released:
            del self.held[object_id]
        return released

    # Environments.

    def job_for(self, job: str, environment: JobEnvironment | None, object_ids: Iterable[int] = ()) -> str:
        """Return the job whose dispatcher should make calls for a process of ``job`` with this environment.

        That is a derived job name if ``job`` has a different environment, or is a previous job of these objects.
        """
        previous = {name for object_id in object_ids for name in self.former_jobs.get(object_id, ())}
        while (
            environment is not None and job in self.jobs and (job in previous or not self.jobs[job].suits(environment))
        ):
            job = extra_job_name(job, environment)
        return job

    def expect(self, job: str, environment: JobEnvironment) -> None:
        """Record the environment in which a caller is about to start the dispatcher of a job from ``job_for``."""
        record = self.jobs.setdefault(job, JobRecord())
        record.environment = record.environment or environment

    def history_of(self, object_id: int) -> TaskHistory:
        """Return the history of an object or a family."""
        return self.histories.get(object_id, _NO_HISTORY)

    def set_history(self, object_id: int, history: TaskHistory) -> None:
        """Give a copy the history of its original."""
        self.histories[object_id] = history

    def record_environment(self, object_id: int, environment: JobEnvironment, *, is_named: bool) -> None:
        """Record a creator's or upgrade's environment. An unnamed object never waits for files: no job can claim it."""
        history = self.history_of(object_id)
        earlier = [other for other in history.environments[-_MAX_HISTORY:] if other.digest != environment.digest]
        needs_files = environment.has_files and is_named
        self.histories[object_id] = replace(history, environments=(*earlier, environment), needs_files=needs_files)

    def record_tasks(self, object_id: int, variables: dict[bytes, str]) -> None:
        """Add the tasks of an object's current class to its ``TaskHistory.variables``."""
        history = self.history_of(object_id)
        if not variables.keys() <= history.variables.keys():
            earlier = dict(list(history.variables.items())[-_MAX_HISTORY:])
            self.histories[object_id] = replace(history, variables=earlier | variables)

    def go_without_files(self, object_id: int) -> None:
        """Let any dispatcher submit an object's calls, until an upgrade supplies files again."""
        self.histories[object_id] = replace(self.history_of(object_id), needs_files=False)

    def waits_for_files(self, object_id: int) -> bool:
        """Return whether the calls of an object or a family need files, and its dispatcher is known to have none."""
        if not self.history_of(object_id).needs_files:
            return False
        environment = self.jobs[self.job_of[object_id]].environment
        return environment is not None and not environment.has_files

    def is_missing_files(self, object_id: int, command: ClaimCalls) -> bool:
        """Return whether an object's calls need files that are missing. A claim may precede a new dispatcher."""
        return self.history_of(object_id).needs_files and not self.jobs[self.job_of[object_id]].has_files_for(command)

    def is_upgrade_of_environment(self, object_id: int, command: ClaimCalls) -> bool:
        """Return whether a claim's environment should replace the object's current environment.

        Only a claim made by a class upgrade in this cluster qualifies. Unless that upgrade is forced, it must not lose
        files, replace a ``runtime_env`` by an empty one (no digest), or revert to an earlier environment.
        """
        if command.grounds < Grounds.UPGRADE or command.is_guest:  # The files of a guest are in the wrong cluster.
            return False
        if command.grounds is Grounds.FORCED_UPGRADE:
            return True
        new = command.environment
        environments = self.history_of(object_id).environments
        if not environments:  # The current environment is unknown, and may have files that must not be lost.
            return new.has_files
        *earlier, current = environments
        is_downgrade = (current.has_files and not new.has_files) or (bool(current.digest) and not new.digest)
        # An old worker in a rolling deploy repeats its upgrade when it restarts, and must not roll the object back.
        return not is_downgrade and all(other.digest != new.digest for other in earlier)

    def change_job(self, object_id: int, job: str) -> None:
        """Move a registered object's future calls to another job, which must not be one of its previous jobs."""
        self.former_jobs.setdefault(object_id, []).append(self.job_of[object_id])
        self.register(object_id, job, is_held=False)

    def leave_previous_job(self, object_id: int, job: str) -> None:
        """Remove an object from a previous job that no longer has any of its calls."""
        self.jobs[job].remove(object_id)
        self.jobs[job].due.pop(object_id, None)
        self.former_jobs[object_id].remove(job)
        if not self.former_jobs[object_id]:
            del self.former_jobs[object_id]

    def begin_term(self, job: str, site: str, environment: JobEnvironment | None) -> JobRecord:
        """Start a new term for a job, because a new dispatcher has attached."""
        record = self.jobs.setdefault(job, JobRecord())
        self.last_term += 1
        record.term = self.last_term
        record.site = site
        record.environment = environment or record.environment
        record.due = {}
        return record

    def forget_unused(self) -> None:
        """Remove the jobs that have neither objects nor a dispatcher."""
        self.jobs = {job: record for job, record in self.jobs.items() if record.objects or record.session}

    def move_to(self, site: str, *, is_orderly: bool) -> None:
        """Prepare for a new run from this state. Only a clean restart in the same cluster keeps the dispatchers."""
        sites = dict.fromkeys([*self.former_sites[-_REMEMBERED:], *(record.site for record in self.jobs.values())])
        self.former_sites = [previous for previous in sites if previous not in (site, "")]
        for record in self.jobs.values():
            if record.site != site or not is_orderly:
                record.end_term(is_orderly=is_orderly)
        self.forget_unused()
