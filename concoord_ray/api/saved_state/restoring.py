"""Implement ``restore``: copy one object from an archive or a backup into a running ensemble.

A *family* has one object per key, and may be sharded across ensembles. A *group* is a set of objects that a snapshot
pickles together, such as a condition and its lock. A *quarantined* object is disabled after a fault.
"""

from __future__ import annotations

import time
import warnings
from datetime import datetime
from difflib import get_close_matches
from pathlib import Path
from typing import Any, cast

import msgspec

from concoord_ray.api.ensembles.ensemble import current_run, status
from concoord_ray.api.ensembles.replica_snapshots import live_replicas
from concoord_ray.api.names import full_name, or_default
from concoord_ray.api.objects.spread_families import link_shards
from concoord_ray.api.outgoing_calls import start_missing_dispatchers, warn_if_held
from concoord_ray.api.saved_state.restore_sources import checked_time, default_source, flush_if_recent, read_source
from concoord_ray.client.call_sites import current_site
from concoord_ray.client.client_thread import Client
from concoord_ray.errors import ConfigurationError, FrameTooLarge, NoSuchObject, Quarantined
from concoord_ray.errors.advice import advise
from concoord_ray.inputs.durations import Duration, as_seconds
from concoord_ray.on_ray.caller.ensemble_connection import check_has_members, connection_to
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.cluster.initial_snapshot import open_snapshot, replay_log
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress, reporting_step
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.protocol.commands import Lookup, ObjectInfo, RestoreObject, Resume
from concoord_ray.protocol.family_keys import name_is_taken, shard_of, split_name
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.archive.bucket import retrying_until
from concoord_ray.storage.archive.chain import time_text


def restore(
    name: str,
    *,
    at: datetime | None = None,
    to: str | None = None,
    replace: bool = False,
    source: str | Path | None = None,
    namespace: str | None = None,
    ensemble: str | None = None,
    timeout_s: Duration = 120.0,
    progress: OnProgress = ignore_progress,
) -> Handle[Any]:
    """Restore one object from the archive or a backup, as a copy or in place, while the ensemble runs.

    The copy has no holders or waiters. Timers that have come due since ``at`` fire immediately. But if the state comes
    from another ensemble, or from before a recovery, each timer and ``ttl`` continues with the time that it had left.
    Handles in the copy still refer to the original objects, and its calls to tasks, actors and other objects are held
    back until ``resume``.

    With ``replace``, the restored state takes the place of the current one in one atomic step, and existing handles
    stay valid. Waiting calls raise CallCancelled, a holder's release raises GrantLost, and watches raise HistoryLost.
    The object's new calls are not held back.

    A condition is copied with its lock, and a family with all its keys. Of a sharded family, only the keys in
    ``ensemble`` are restored, so call this for each of its ensembles.

    During the restore, one replica needs memory for a second copy of the ensemble's whole state. A retry cannot create
    a second copy, but with ``replace`` it undoes the calls since the first attempt.

    Args:
        name: The name that the object had in the saved state.
        at: The point in time to restore from an archive. A naive datetime is local time. A backup needs no ``at``.
        to: The name of the copy. Defaults to ``name``. A name such as ``accounts[17]`` makes the copy the object for
            that key of a family.
        replace: Whether to replace the object, the key or the whole family that has this name now.
        source: A backup or an archive, as for ``recover``. Defaults to the ensemble's own archive.
        namespace: The namespace of ``name`` and ``to``.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        timeout_s: The maximum time to wait, in seconds.
        progress: A callback for progress reports, called as ``progress(step, done, total)``. ``step`` is a description,
            and ``total`` is 0 while it is unknown.

    Returns:
        The copy's handle.

    Raises:
        NoSuchObject: If the object did not exist at that time.
        ObjectExists: If the name of the copy is taken, without ``replace``.
        Quarantined: If the object was quarantined at that time, or if the copy cannot be loaded. In the second case the
            copy remains, so that you can ``upgrade``, ``resume`` or ``delete`` it. With ``replace``, nothing changes.
        FrameTooLarge: If the copy is larger than ``max_frame_bytes``.
        ConfigurationError: If neither ``at`` nor ``source`` is given, or the object to replace is of another class.

    Examples:
        ```py
        an_hour_ago = datetime.now() - timedelta(hours=1)
        earlier = concoord.restore("orders", at=an_hour_ago, to="orders-earlier")
        concoord.restore("tenants['acme']", at=an_hour_ago, replace=True)
        ```
    """
    check_has_members("restore()")
    ray_nodes.check_is_in_cluster("restore()")
    until_s = time.monotonic() + as_seconds(timeout_s)
    wall_ns = checked_time(at)
    name = full_name(name, namespace)
    to = name if to is None else full_name(to, namespace)
    if at is None and source is None:
        raise ConfigurationError(f"restore({name!r}): give the time as at= (--at), or a backup as source= (--source).")
    connection = connection_to(or_default(ensemble))
    run = current_run(connection.plan)
    client = connection.client
    plan = run.plan
    gcs.check_same_release(plan.name, "restore()")
    if not run.has_members:
        raise ConfigurationError(
            f"This cluster is only a client of {plan.name!r}, and has no replica that could replay the log. Call "
            f"restore() in a cluster that has members."
        )
    _check_new_name(client, to, plan.name, replace=replace)
    source = default_source(plan.name, plan.config.archive) if source is None else source
    flush_if_recent(plan, source, wall_ns)
    with retrying_until(until_s):
        saved = read_source(source, plan.name, wall_ns, progress).saved
    if saved.values:  # The log after the snapshot runs user code, so a replica has to execute it.
        saved = SavedState.of(replay_log(plan, _choose_replaying_replica(run), saved, until_s, progress))
    with reporting_step(progress, "Adding the object"):
        command = _restore_command(saved, name, to, plan, replace=replace)
        current = _find(client, to) or _find(client, split_name(to)[0])  # For a key without an object, its family.
        info = client.call(msgspec.structs.replace(command, site=current_site()))
        if not replace or current is None:  # Otherwise it is loaded, and a key's object may be gone again.
            client.call(Resume(info.object_id))  # This loads the copy, or raises Quarantined.
    if replace and current is not None and current.about.class_id != info.about.class_id and info.about.module:
        warnings.warn(
            f"{to!r} has gone back to the version of {info.class_name} that it had then. To run the current version, "
            f"repeat your upgrade, with its migrate function.",
            RuntimeWarning,
            stacklevel=2,
        )
    warn_if_held(start_missing_dispatchers(connection))
    return Handle(plan.name, plan.ensemble, link_shards(info))


def _find(client: Client, name: str) -> ObjectInfo | None:
    try:
        return cast("ObjectInfo", client.call(Lookup(name), readonly=True))
    except NoSuchObject:
        return None


def _check_new_name(client: Client, name: str, ensemble: str, *, replace: bool) -> None:
    """Raise ObjectExists if a name is taken, and ConfigurationError if it is a key that belongs in another ensemble."""
    if not replace and _find(client, name) is not None:  # The state machine checks this too, but after the replay.
        raise name_is_taken(name)
    family_name, key_text = split_name(name)
    if (family := _find(client, family_name)) is not None:
        _check_shard(family, key_text, ensemble)


def _choose_replaying_replica(run: Run) -> int:
    """Return the index of the replica that will replay the log: if possible a follower, so as not to slow calls."""
    if run.is_guest:  # The status shows the owner's replicas. A guest's own replica 0 is idle.
        return 0
    followers_first = sorted(live_replicas(status(run.plan.name)), key=lambda replica: replica.is_leader)
    return followers_first[0].index if followers_first else 0


def _restore_command(saved: SavedState, name: str, to: str, plan: Plan, *, replace: bool = False) -> RestoreObject:
    """Build the command that copies the object ``name`` from ``saved`` into the running ensemble, named ``to``.

    Raises an error, before anything has changed, if the object is missing, quarantined, or too large for one command.
    """
    machine = open_snapshot(saved)  # A local copy of the state machine.
    then = f"In the state at slot {machine.next_slot} ({time_text(machine.state.clock.wall_ns)})"
    if (info := machine.objects.find(name)) is None:
        similar = get_close_matches(name, [other.name or "" for other in machine.objects.named()])
        advice = f"Did you mean {' or '.join(map(repr, similar))}? If not, choose" if similar else "Choose"
        raise NoSuchObject(f"{then} there is no object called {name!r}. {advice} a time at which it existed.")
    records = machine.state.keyed_objects.with_members(info.object_id)
    for record in records[1:]:  # A family's keys. A key restored into the wrong shard would have two objects.
        _check_shard(info, record.info.key_text, plan.name)
    groups = dict.fromkeys(record.group for record in records)
    copied_ids = {object_id for group in groups for object_id in group.objects}
    for quarantine in machine.quarantined:
        if quarantine.object_id in copied_ids:
            raise Quarantined(f"{then}, {quarantine} Nothing was restored. Choose a time before that.")
    command = machine.export_for_restore(info, to, plan.ensemble)
    if replace:  # Another object's idempotency keys say nothing about the restored state, however old they are.
        saved_ns = machine.state.clock.time_ns if to == name else -1
        command = msgspec.structs.replace(command, replaces=True, saved_ns=saved_ns)
    else:
        command = msgspec.structs.replace(command, used_keys=b"")
    max_bytes = plan.config.max_payload_bytes
    if (size_bytes := len(command.group) + len(command.used_keys)) > max_bytes:  # ``group`` is the pickled state.
        raise FrameTooLarge(
            f"{name!r} has {size_bytes} bytes, and at most {max_bytes} fit into a command. Nothing was "
            f"changed. Start a second ensemble with {advise('recover', 'other', source=...)}, and copy from there. "
            f"Give it the backup; or the archive's URL with /{plan.name} at its end, and the same at= (--at)."
        )
    return command


def _check_shard(family: ObjectInfo, key_text: str, ensemble: str) -> None:
    """Raise ConfigurationError if a key of a sharded family belongs in another ensemble: it would get two objects."""
    if ensemble in family.ensembles and (shard := shard_of(key_text, family.ensembles)) != ensemble:
        raise ConfigurationError(f"The key {key_text} of {family.name!r} belongs in {shard!r}: restore it there.")
