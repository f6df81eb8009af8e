"""Start, inspect, resize, stop, back up and recover ensembles: the functions that users call.

``init`` is idempotent, and several processes may call it at once: ``cluster.records`` decides the plan, actors are
created only if they do not exist, and one put-if-absent decides the first view. So one ensemble comes of it, whichever
process helps or dies half-way. If the start is given up meanwhile, each process stops what it has started.

``recover`` stops the old ensemble, and until the new one runs, its state may exist only in this process. So the state
is first written to a file, which is named by every later error, and by the plans of both ensembles until the new one
runs (``Plan.rescued``).

The new ensemble takes the name directly from the old one. Until its first view is decided only the recovery can build
it: callers of ``init`` wait. After an interruption the name stays taken, so that no empty ensemble begins in its place;
the next ``recover`` continues from the file.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import re
import secrets
import socket
import tempfile
import time
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, cast, get_origin, overload

import msgspec
import ray

from concoord_ray.cluster import actors, environment, records
from concoord_ray.cluster.attachment import ask, attachment_to, detach, is_forked
from concoord_ray.cluster.members import (
    EnsembleStatus,
    MemberStatus,
    await_answer,
    await_nodes,
    build,
    destroy,
    gather_status,
    missing_nodes,
    resize,
)
from concoord_ray.cluster.records import NameRecord, Plan, Rescued, Run
from concoord_ray.cluster.restart import find_data, find_replaced, next_generation
from concoord_ray.cluster.settings import check_agreement, config_of, for_restart, variable_of, with_environment
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError, QuorumLost
from concoord_ray.handle import Handle
from concoord_ray.paxos.membership import Size
from concoord_ray.ray_private import is_worker
from concoord_ray.rsm.command import (
    Delete,
    DescribeObject,
    DiscardCalls,
    EndSession,
    ListObjects,
    ListUses,
    Lookup,
    ObjectInfo,
    Resume,
)
from concoord_ray.rsm.executor import Executor
from concoord_ray.rsm.inspection import (
    ObjectReport,
    SessionUses,
    Uses,
    decode_report,
    decode_session_uses,
    decode_uses,
)
from concoord_ray.rsm.methods import OnClass, method_flags
from concoord_ray.rsm.snapshot import SnapshotFailed, SnapshotHeader
from concoord_ray.rsm.snapshot import header as snapshot_header
from concoord_ray.storage.files import checked_target, machine_faults, make_directory, read_file, write_file
from concoord_ray.typed import Typed

logger = logging.getLogger(__name__)

T = TypeVar("T")

_LOOK_AGAIN_S = 0.1
#: Time without a leader before ``init`` says why it waits.
_LEADERLESS_S = 10.0
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")
#: How long a replica that has left because of a fault may take to return its state.
_FAULTY_ANSWERS_S = 10.0
_FILE_NAME = "state"


class Ensemble:
    """A running ensemble. It outlives this process, as long as Ray runs."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan

    def __repr__(self) -> str:
        return f"<concoord ensemble {self.name!r} {self._plan.ensemble}>"

    @property
    def name(self) -> str:
        """The ensemble's name."""
        return self._plan.name

    @property
    def id(self) -> str:
        """The ensemble's id, which is never reused, not even by an ensemble of the same name."""
        return self._plan.ensemble

    @property
    def config(self) -> Config:
        """The ensemble's settings."""
        return self._plan.config

    def status(self) -> EnsembleStatus:
        """See ``concoord.status``."""
        return status(self.name)

    def resize(
        self, *, replicas: int | None = None, acceptors: int | None = None, timeout_s: float = 120.0
    ) -> EnsembleStatus:
        """Change the number of acceptors and replicas, while calls go on; return when it is done.

        A number that is not given keeps its last target, also that of an interrupted resize. The resize is a view
        change: a majority of the old view agrees to the new one, and from then on only majorities of the new one count.
        Actors of removed members are stopped.

        Raises ConfigurationError if the numbers are impossible, or Ray cannot place the new members: then nothing has
        changed. Raises CallTimeout after ``timeout_s``: then the ensemble continues towards the new size by itself. Of
        concurrent resizes the last one counts, and all wait for it. Safe to repeat.
        """
        return resize(self._plan, replicas, acceptors, timeout_s)

    def shutdown(self) -> None:
        """See ``concoord.shutdown``."""
        shutdown(self.name)


def init(
    name: str | None = None,
    *,
    replicas: int | None = None,
    acceptors: int | None = None,
    registries: int | None = None,
    storage: str | Path | None = None,
    placement: str | None = None,
    label_selector: Mapping[str, str] | None = None,
    failure_domain: str | None = None,
    runtime_env: Mapping[str, Any] | None = None,
    session_ttl_s: float | None = None,
    timeout_s: float = 120.0,
    **settings: Any,
) -> Ensemble:
    """Start the ensemble called ``name``, or attach to it if it runs.

    Wherever no ensemble is named, it is the one in ``CONCOORD_ENSEMBLE``, or else the one called "default".

    A setting that is not given comes from the environment (``CONCOORD_STORAGE``, ``CONCOORD_REPLICAS``, ...), else from
    the existing ensemble, else from ``Config``: three acceptors, three replicas, one registry, SPREAD, in memory.

    ``acceptors`` store the log, and any minority of them may die; ``replicas`` execute calls, and all but one may die.
    ``registries`` keep the directory of members. A process that is silent for ``session_ttl_s`` loses what it holds.

    ``storage`` is a directory on the disk of every node. With it, everything is on disk before it is acknowledged.
    After all actors, or all of Ray, have stopped, the same call starts the ensemble again as it was, on the nodes that
    have its data; it waits for as many of them as are necessary. Start Ray on all nodes first: if no node with data is
    up, nothing shows that there was an ensemble, and an empty one begins. Never restore or copy an acceptor's
    directory: an acceptor that has forgotten a promise can undo decisions. Rename the directory instead, as in
    ``acceptor-0.bad``, and a view change adds a new acceptor.
    Without ``storage``, a majority of the acceptors and one replica must stay alive.

    Members are kept apart as nodes come and go. With ``placement="SPREAD"`` they share nodes while there are too few;
    with ``STRICT_SPREAD`` they never do. ``label_selector`` chooses nodes, in Ray's syntax; of these, nodes that are
    not spot and have no GPUs are preferred. ``failure_domain`` is a label, such as the zone, to spread them over too.
    Members have the cluster's environment and ``runtime_env``, not the ``runtime_env`` of the calling job.

    ``settings`` are fields of ``concoord_ray.config.Config``; for example ``log_to="host:port"`` sends the logs of all
    members to a ``concoord logdaemon``. Starts Ray if this process has not, as Ray's own calls do.

    Raises ConfigurationError if the settings cannot work or contradict the existing ensemble, or if within
    ``timeout_s`` the members cannot be placed, too few of the nodes with data are up, or a recovery has not ended. Safe
    to repeat, from any process.
    """
    settings.update(replicas=replicas, acceptors=acceptors, registries=registries, session_ttl_s=session_ttl_s)
    settings.update(placement=placement, label_selector=label_selector, failure_domain=failure_domain)
    return start_or_attach(
        or_default(name), {**settings, "storage": storage, "runtime_env": runtime_env}, {}, timeout_s
    )


def start_or_attach(name: str, settings: Mapping[str, Any], defaults: Mapping[str, Any], timeout_s: float) -> Ensemble:
    """See ``init``. The ``defaults`` are for a new ensemble, and may differ from an existing one."""
    given = with_environment(settings)
    config = config_of(**{**defaults, **given})
    check_name(name)
    if not ray.is_initialized():
        ray.init()
    until_s = time.monotonic() + timeout_s
    plan = _start(name, config, given, until_s)
    _await_leader(plan, until_s)
    return Ensemble(plan)


def _start(name: str, config: Config, given: Mapping[str, Any], until_s: float) -> Plan:
    """Return the plan of the ensemble, once all of its actors run."""
    plan, is_ours = _find_or_propose(name, config, given, until_s)
    if records.is_running(plan):
        environment.reconciler_of(plan, until_s)
    else:
        try:
            build(plan, until_s)
        except BaseException:
            if is_ours and records.give_up(plan):  # False if another process has completed the start.
                destroy(plan)
            raise
    return plan


def _await_leader(plan: Plan, until_s: float) -> None:
    """Wait until the ensemble answers, also if this process has a session already. Log why, if that takes long."""
    client, told = attachment_to(plan.name, plan.ensemble, plan.run_id).client, ""
    while True:
        left_s = until_s - time.monotonic()
        patience_s = min(_LEADERLESS_S, max(1.0, left_s))
        try:
            client.wait_until_open(patience_s)
            await_answer(client, patience_s)
        except QuorumLost as error:
            if left_s <= _LEADERLESS_S:
                raise
            if str(error) != told:
                told = str(error)
                logger.warning("still waiting, for %.0f s at most: %s", until_s - time.monotonic(), told)
            time.sleep(_LOOK_AGAIN_S)
        else:
            return


def _find_or_propose(name: str, config: Config, given: Mapping[str, Any], until_s: float) -> tuple[Plan, bool]:
    """Return the plan that holds the name, and whether it was proposed here, from data if there are any."""
    size = Size(config.acceptors, config.replicas)
    while True:
        held = _await_end(name, until_s)
        if held.run is not None:
            check_agreement(held.run, given)
            return held.run.plan, False
        lacks_nodes = missing_nodes(config, size)
        run = find_data(config.storage, name, until_s) if config.storage else None
        if run is not None:
            run = for_restart(run, given)
        elif lacks_nodes:  # The nodes that are still to come may have data.
            await_nodes(name, config, size, until_s)
            continue
        else:
            run = Run(Plan(name, uuid.uuid4().hex, secrets.token_bytes(32), config))
        if records.propose(run, held):  # Otherwise another process was faster, and the data may have changed since.
            return run.plan, True


def _await_end(name: str, until_s: float) -> NameRecord:
    """Return what holds the name, after waiting while it is being stopped."""
    while (held := records.find_holder(name)).is_ending:
        if time.monotonic() > until_s:
            rescued = None if held.plan is None else held.plan.rescued
            if rescued is not None:
                raise ConfigurationError(
                    f"The ensemble {name!r} is being stopped for a recovery, which has not finished. Its state is in "
                    f"{rescued}. If whoever recovers it has died, call concoord.recover({name!r}) there; or "
                    f"concoord.shutdown({name!r}), if that state is not needed."
                )
            raise ConfigurationError(
                f"The ensemble {name!r} is being stopped, and is not gone yet. If whoever stops it has died, call "
                f"concoord.shutdown({name!r}) again."
            )
        time.sleep(_LOOK_AGAIN_S)
    return held


def shutdown(name: str | None = None) -> None:
    """Stop the ensemble. No effect if there is none.

    Its state is lost, unless it has ``storage``: then the data stay on disk, and ``init`` starts it again from them. To
    remove them, delete the directory ``<storage>/<name>`` on every node.
    """
    if not ray.is_initialized():
        return
    name = or_default(name)
    detach(name)
    plan = records.find_plan(name)
    if plan is None:
        return
    destroy(plan)
    if plan.rescued is not None:
        text = "a recovery of %r had not ended: its state stays in %s, and recover() takes that file as source="
        logger.warning(text, name, plan.rescued)


def status(name: str | None = None) -> EnsembleStatus:
    """Return the state of the ensemble and its members. Works while members are dead, but takes about a second then."""
    name = or_default(name)
    plan = records.find_plan(name) if ray.is_initialized() else None
    if plan is None:
        attachment_to(name)  # Raises an error that says why there is none.
        raise ConfigurationError(f"There is no ensemble called {name!r}.")
    return gather_status(plan)


@overload
def get(name: str, *, namespace: str | None = None, ensemble: str | None = None) -> Handle[Any]: ...


@overload
def get(name: str, cls: type[T], *, namespace: str | None = None, ensemble: str | None = None) -> T: ...


def get(name: str, cls: Any = None, *, namespace: str | None = None, ensemble: str | None = None) -> Any:
    """Return the handle of the object called ``name``. Raises NoSuchObject. Linearizable, safe to retry.

    With ``cls``, type checkers know the handle's methods, and ``namespace`` and ``ensemble`` default to those of its
    decorator. Raises TypeError if the object is of another class, and lacks methods of this one.
    """
    cls = get_origin(cls) or cls
    if cls is not None and not isinstance(cls, type):
        raise TypeError(f"get({name!r}, {cls!r}): the second argument is the object's class. Did you mean namespace=?")
    of_class = cast("Any", cls).options().chosen if cls and isinstance(vars(cls).get("options"), OnClass) else {}
    name = full_name(name, namespace or of_class.get("namespace"))
    attachment, info = ask(or_default(ensemble or of_class.get("ensemble")), Lookup(name))
    if cls and cls.__name__ != info.class_name and not method_flags(cls).keys() <= info.methods.keys():
        raise TypeError(f"The object called {name!r} is a {info.class_name}, not a {cls.__name__}.")
    return Handle(attachment.plan.name, attachment.plan.ensemble, info)


def handle_of(target: Any, ensemble: str | None, namespace: str | None = None) -> Handle[Any]:
    """Return the handle of an object that is given by name or handle."""
    return target if isinstance(target, Handle) else get(target, namespace=namespace, ensemble=ensemble)


def list_objects(*, namespace: str | None = None, ensemble: str | None = None) -> list[str]:
    """Return the full names of all objects, or the names within a namespace, in order of creation. Safe to retry."""
    found: list[ObjectInfo] = ask(or_default(ensemble), ListObjects())[1]
    prefix = name_prefix(namespace)
    return [info.name.removeprefix(prefix) for info in found if info.name and info.name.startswith(prefix)]


def ps(*, ensemble: str | None = None, limit: int = 100) -> Uses:
    """Return who holds what in the ensemble, since when, and who waits for it: one cheap read over all objects.

    Objects with the most waiting calls come first. ``limit`` bounds the objects, and the holders and waiters of each;
    the total numbers are always included. Linearizable, safe to retry.
    """
    return decode_uses(ask(or_default(ensemble), ListUses(_positive(limit)))[1])


def session_uses(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """Return what one session holds and waits for, as ``ps`` does. Raises ConfigurationError if it does not exist."""
    return decode_session_uses(ask(or_default(ensemble), ListUses(_positive(limit), _positive(session)))[1])


def inspect(name: str, *, ensemble: str | None = None, limit: int = 100) -> ObjectReport:
    """Return a report on one object: its class, methods, repr and size, who holds it and who waits in it.

    Its ``__repr__`` runs on the leader, as a ``@readonly`` method does. Raises NoSuchObject if there is none.
    Linearizable, safe to retry.
    """
    return decode_report(ask(or_default(ensemble), DescribeObject(checked_object_name(name), _positive(limit)))[1])


def kill_session(session: int, *, ensemble: str | None = None, limit: int = 100) -> SessionUses:
    """End a session, given by its number in ``ps``, as if its process had died; return what it held and waited for.

    What it held is released at once, and granted to those who wait. The process itself goes on: its waiting calls, or
    else its next one, fail with SessionExpired, and the call after that opens a new session. Until then only a fencing
    token keeps it from writing as if it still held a lock. Raises ConfigurationError if there is no such session.
    """
    return decode_session_uses(
        ask(or_default(ensemble), EndSession(_positive(session), _positive(limit)), readonly=False)[1]
    )


def lease(seconds: float, *, ensemble: str | None = None) -> contextlib.AbstractContextManager[None]:
    """Return a context manager within which this process keeps what it holds, though it is silent for ``seconds``.

    Use it around a native call that holds the GIL for longer than ``session_ttl_s``. If the process hangs or its node
    is lost meanwhile, others wait that long. Of overlapping blocks the longest counts; none shortens ``session_ttl_s``.
    """
    if type(seconds) not in (int, float) or not 0 < seconds <= 1e9:
        raise ConfigurationError(f"lease({seconds!r}): give a positive number of seconds, at most 1e9.")
    return attachment_to(or_default(ensemble)).client.lease(seconds)


def _positive(number: Any) -> int:
    if not isinstance(number, int) or not 0 < number < 1 << 63:
        raise ConfigurationError(f"{number!r}: give a whole number above zero.")
    return number


def delete(target: str | Handle[Any] | Typed, *, namespace: str | None = None, ensemble: str | None = None) -> None:
    """Delete an object, given by name or handle. Waiting and later calls to it fail with NoSuchObject.

    Raises NoSuchObject if there is none.
    """
    handle = handle_of(target, ensemble, namespace)
    handle.concoord_attachment().client.call(Delete(handle.concoord_reference()[1]))


def resume(
    target: str | Handle[Any] | Typed, *, discard_calls: bool = False, ensemble: str | None = None
) -> Handle[Any]:
    """End the quarantine of an object, given by name or handle, and of those that share state with it.

    It continues with the same code from its last good state: the one before the call at fault, or, after a divergence,
    the leader's. Holders whose sessions are alive keep what they hold. Returns the handle. Safe to repeat.

    If the fault was found while the log was replayed, the answered calls from there on were kept, and are executed
    first. ``discard_calls=True`` drops them instead, **which loses their changes**.

    Raises Quarantined if the state still cannot be loaded, or a kept call still fails.
    """
    handle = handle_of(target, ensemble)
    client, object_id = handle.concoord_attachment().client, handle.concoord_reference()[1]
    if discard_calls and (count := client.call(DiscardCalls(object_id))):
        logger.warning("%r has lost the changes of up to %d calls, as discard_calls=True asked", handle, count)
    client.call(Resume(object_id))
    return handle


class _RecoveredState(NamedTuple):
    """A state to start the new ensemble from."""

    data: bytes
    #: Where the state is from, for the log.
    origin: str
    #: The file of an earlier recovery that has the state, if there is one.
    file: Rescued | None = None


def backup(path: str | Path, name: str | None = None, *, timeout_s: float = 120.0) -> int:
    """Write the state of the whole ensemble to a file on this process's machine, while calls go on.

    It includes everything that was acknowledged before this call. Return the first slot of the log that is not in it.
    The file is written completely or not at all, and has a checksum. Safe to repeat.

    Raises ConfigurationError, at once, if ``path`` cannot be written; QuorumLost if there is no leader; SnapshotFailed
    if the state contains something that cannot be pickled; CallTimeout if no replica returns its state in time.
    """
    target, name = checked_target(path), or_default(name)
    until_s = time.monotonic() + timeout_s
    attachment_to(name).client.call(ListObjects(), readonly=True)  # Fixes what the backup must include.
    found = status(name)
    if found.leader is None or found.leader.applied_slot is None:
        raise QuorumLost(f"There is no leader in the ensemble {name!r} at the moment. Try again a little later.")
    # The leader comes last: taking a snapshot would delay its calls.
    asked = sorted(_living(found), key=lambda replica: replica.is_leader)
    # A deposed leader may still report that it leads, and lack the latest slots. So require what any replica has
    # applied.
    reached = max(replica.applied_slot or 0 for replica in asked)
    plan = attachment_to(name).plan
    _, data = _state_of_any(plan, [(replica.index, reached) for replica in asked], until_s)
    slot = snapshot_header(data).next_slot
    write_file(target, data, ensemble=plan.ensemble, slot=slot)
    return slot


def recover(
    name: str | None = None, *, source: str | Path | None = None, timeout_s: float = 120.0, **settings: Any
) -> Ensemble:
    """Start the ensemble again from what is left, after a majority of the acceptors was lost for good. Never automatic.

    The state is that of the file ``source`` (from ``concoord.backup``), or else of the most advanced replica that is
    alive, or has left with a ``fault``, such as a failed disk. **What was acknowledged after
    that state is lost**; a warning says at which slot it ends. The old ensemble is stopped; its data, if it had
    ``storage``, stay on disk. The new one has another id: handles must be fetched again, old sessions end within
    ``session_ttl_s`` and release what they held, and fencing tokens are higher than all earlier ones. ``settings`` are
    as for ``init``; without any, the old ensemble's apply.

    Without a ``source``, raises ConfigurationError if the ensemble needs no recovery, or if nothing is left of it.
    **With a source it is always done**: even a healthy ensemble goes back to the state of
    the file, and the warning says how much further it was.

    After an interruption, by ``timeout_s`` or the death of this process, call it again. Without a ``source`` the state
    is kept in a file meanwhile; errors name it, and a call on the same machine finds it.
    """
    check_name(name := or_default(name))
    if not ray.is_initialized():
        ray.init()
    until_s = time.monotonic() + timeout_s
    old = records.find_plan(name)
    last = _last_state(old, name, source, until_s)
    head = snapshot_header(last.data)
    state = Executor(head.ensemble)
    state.restore(last.data, load=False)  # Proves, before anything is stopped, that the snapshot can be read.
    config = old.config if old is not None and not settings else config_of(**with_environment(settings))
    await_nodes(name, config, Size(config.acceptors, config.replicas), until_s)
    last_generation, replaced = find_replaced(config.storage, name) if config.storage else (0, ())
    known = (state.generation, 0 if old is None else old.generation, last_generation)
    generation = next_generation(known, time.time())
    undone = "" if old is None or source is None else _describe_loss(old, head)
    rescued = last.file
    if rescued is None and old is not None and source is None:
        rescued = _rescue(old, last.data)
    plan = Plan(name, uuid.uuid4().hex, secrets.token_bytes(32), config, generation, rescued=rescued, replaced=replaced)
    seed = state.moved_to(plan.ensemble)
    detach(name)
    try:
        # Its plan names the file with the state, for anyone who finds the old ensemble half stopped.
        _take_over(plan, None if old is None else msgspec.structs.replace(old, rescued=rescued), seed, until_s)
    except BaseException as error:
        if rescued is None:
            raise
        said = f"The recovered state is kept in {rescued}: call concoord.recover({name!r}) again."
        if not isinstance(error, Exception):
            logger.critical("the recovery of %r was interrupted. %s", name, said)
            raise
        raise ConfigurationError(f"{error} {said}") from error
    if rescued is not None:
        _discard(rescued)
    text = "%r was recovered from %s, as it was at slot %d: whatever was acknowledged after that is lost%s."
    logger.warning(text, name, last.origin, head.next_slot, undone)
    return Ensemble(plan)


def _take_over(plan: Plan, old: Plan | None, seed: bytes, until_s: float) -> None:
    """Replace the old ensemble, if there is one, by the new one, started from ``seed``."""
    if old is not None:
        destroy(old, plan)
    held = records.find_holder(plan.name)
    is_ours = held.plan is not None and held.plan.run_id == plan.run_id
    if not is_ours and not records.propose(Run(plan), held):
        raise ConfigurationError(
            f"Somebody else has just started or recovered an ensemble called {plan.name!r}. Look at it first."
        )
    build(plan, until_s, seed)
    attachment_to(plan.name, plan.ensemble, plan.run_id).client.wait_until_open(max(1.0, until_s - time.monotonic()))


def _rescue(old: Plan, data: bytes) -> Rescued:
    """Write the last state of an ensemble that will be stopped to a file; return where it is."""
    storage = Path(old.config.storage) if old.config.storage else None
    with machine_faults(storage or Path(tempfile.gettempdir())):
        if storage is not None and storage.is_dir():
            make_directory(storage / old.name)
            directory = tempfile.mkdtemp(prefix="recovery-", dir=storage / old.name)
        else:  # Also if this machine is not one of those with the data.
            directory = tempfile.mkdtemp(prefix="concoord-recovery-")
    path = Path(directory, _FILE_NAME)
    write_file(path, data, ensemble=old.ensemble, slot=snapshot_header(data).next_slot)
    return Rescued(socket.gethostname(), str(path))


def _discard(rescued: Rescued) -> None:
    path = Path(rescued.path)
    try:
        path.unlink()
        path.parent.rmdir()
    except OSError as error:
        logger.warning("%s is not needed any more, and could not be deleted: %s", rescued, error)


def checked_source(source: str | Path) -> Path:
    """Return the path of a backup. Raises ConfigurationError if there is no such file."""
    if not isinstance(source, (str, Path)):
        raise ConfigurationError(f"source={source!r}: give the path of a file that concoord.backup() wrote.")
    path = Path(source)
    if path.is_dir():
        raise ConfigurationError(f"source={str(source)!r}: this is a directory. Give a file that backup() wrote.")
    if not path.exists():
        raise ConfigurationError(f"source={str(source)!r}: there is no such file on this machine.")
    return path


def _describe_loss(old: Plan, head: SnapshotHeader) -> str:
    """Return a text that says how much of the replaced ensemble is lost, as far as its replicas report it."""
    reached = max((replica.applied_slot or 0 for replica in gather_status(old).replicas if replica.alive), default=0)
    if reached == 0:
        return ""
    if head.ensemble != old.ensemble:
        return f"; the ensemble that it replaces, which is not the one of the file, was at slot {reached}"
    return f"; the ensemble that it replaces was {max(0, reached - head.next_slot)} slots further, at slot {reached}"


def _last_state(old: Plan | None, name: str, source: str | Path | None, until_s: float) -> _RecoveredState:
    if source is not None:
        return _RecoveredState(read_file(checked_source(source))[1], f"the backup {source}")
    if old is None:
        raise ConfigurationError(f"There is no ensemble called {name!r} to recover: give source=, a backup's file.")
    found = gather_status(old)
    if found.is_healthy and not records.find_holder(name).is_ending:  # Otherwise it is being stopped.
        raise ConfigurationError(f"The ensemble {name!r} has a majority and a leader: there is nothing to recover.")
    return _furthest_state(old, found, until_s)


def _furthest_state(old: Plan, found: EnsembleStatus, until_s: float) -> _RecoveredState:
    """Return the most advanced state: of replicas that are alive or have left, or from an interrupted recovery."""
    states = [*_states_of_those_that_left(old, found, until_s), *_rescued_states(old)]
    best = max(states, key=lambda state: snapshot_header(state.data).next_slot, default=None)
    living = [(replica.index, replica.applied_slot) for replica in _living(found) if replica.applied_slot]
    if best is not None and all(slot <= snapshot_header(best.data).next_slot for _, slot in living):
        return best
    if not living:
        why = "No replica of {name!r} is alive and has any state"
        if old.generation and records.find_view(old) is None:
            why = "A recovery of the ensemble {name!r} from a backup has not finished"
        raise ConfigurationError(f"{why.format(name=old.name)}: give source=, a backup's file.")
    index, data = _state_of_any(old, living, until_s)
    return _RecoveredState(data, f"replica {index}")


def _rescued_states(old: Plan) -> list[_RecoveredState]:
    """Return the state that an interrupted recovery has kept, if there is one."""
    if old.rescued is None:
        return []
    if not Path(old.rescued.path).is_file():
        raise ConfigurationError(
            f"A recovery of the ensemble {old.name!r} has not finished, and its state is in {old.rescued}, which is "
            f"not on this machine. Call recover() there, or copy the file and give its path as source=."
        )
    data = read_file(Path(old.rescued.path))[1]
    return [_RecoveredState(data, f"what an earlier recovery had kept in {old.rescued}", old.rescued)]


def _states_of_those_that_left(old: Plan, found: EnsembleStatus, until_s: float) -> list[_RecoveredState]:
    """Return the states of replicas that have left because of a fault, as far as they answer."""
    states = []
    for replica in found.replicas:
        if replica.fault is None or replica.alive:
            continue
        patience_s = min(_FAULTY_ANSWERS_S, max(1.0, until_s - time.monotonic()))
        try:
            data = actors.snapshot_of(old, replica.index, 0, patience_s)
        except (ConcoordError, ray.exceptions.RayError) as error:
            logger.warning("replica %d of %r, which has left, gives no state: %s", replica.index, old.name, error)
        else:
            states.append(_RecoveredState(data, f"replica {replica.index}, which has left"))
    return states


def _living(found: EnsembleStatus) -> list[MemberStatus]:
    """Return the replicas that are alive, the most advanced first."""
    living = [replica for replica in found.replicas if replica.alive]
    return sorted(living, key=lambda replica: replica.applied_slot or 0, reverse=True)


def _state_of_any(plan: Plan, replicas: Sequence[tuple[int, int]], until_s: float) -> tuple[int, bytes]:
    """Return index and state of the first replica that answers. Each state must include every slot below the given one.

    Each replica gets a share of the remaining time. Raises CallTimeout, or SnapshotFailed if the state is the reason.
    """
    refusals = []
    for position, (index, slot) in enumerate(replicas):
        share_s = max(1.0, (until_s - time.monotonic()) / (len(replicas) - position))
        try:
            return index, actors.snapshot_of(plan, index, slot, share_s)
        except SnapshotFailed:
            raise
        except (ConcoordError, ray.exceptions.RayError) as error:
            refusals.append(f"replica {index}: {error}")
            logger.warning("replica %d of %r, at slot %d, gives no state: %s", index, plan.name, slot, error)
    raise CallTimeout(
        f"No replica of {plan.name!r} gave its state in time. Try again with a larger timeout_s; concoord.recover() "
        f"also takes a backup's file as source=. {'; '.join(refusals)}"
    )


def or_default(name: str | None = None) -> str:
    """Return the name of an ensemble; for None, of the default one."""
    if name is not None:
        return name
    of_job = _find_job_default() if is_worker() and not is_forked() and _may_be_in_test() else None
    return of_job or os.environ.get(variable_of("ensemble")) or "default"


def _find_job_default() -> str | None:
    """Return the default that the pytest fixtures have given this job. It changes from test to test."""
    return records.find_job_default(ray.get_runtime_context().get_job_id())


@functools.cache
def _may_be_in_test() -> bool:
    return "PYTEST_VERSION" in os.environ or _find_job_default() is not None


def name_prefix(namespace: Any) -> str:
    """Return what the full names of a namespace's objects begin with. Raises ConfigurationError."""
    if namespace is not None and (not isinstance(namespace, str) or not namespace or "/" in namespace):
        raise ConfigurationError(f"namespace={namespace!r}: give a string that is not empty and has no '/', or None.")
    return "" if namespace is None else checked_object_name(f"{namespace}/")


def full_name(name: Any, namespace: Any) -> str:
    """Return the name by which the ensemble knows an object; a full name stays as it is. Raises ConfigurationError."""
    prefix = name_prefix(namespace)
    return prefix + checked_object_name(name).removeprefix(prefix)


def check_name(name: Any) -> None:
    """Raise ConfigurationError unless ``name`` is a valid name for an ensemble."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ConfigurationError(f"name={name!r}: use 1 to 64 letters, digits, dots, dashes and underscores.")


def checked_object_name(name: Any) -> str:
    """Return ``name``. Raises ConfigurationError if no object can have it."""
    if not name or not isinstance(name, str):
        raise ConfigurationError(f"name={name!r}: an object's name is a string with at least one character.")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise ConfigurationError(f"name={name!r}: this string cannot be encoded as UTF-8: {error}.") from error
    return name
