"""Fetch an ensemble's saved state from the nodes' disks, for a recovery; or delete it there.

Unlike in ``start_from_disks``, no member continues with its old data. One state is read, and bootstraps a new run (an
ensemble's lifetime from one start to its stop).
"""

from __future__ import annotations

import logging
import shutil
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.node_disks import disk_scan
from concoord_ray.on_ray.cluster.node_disks.disk_scan import DiskScan
from concoord_ray.on_ray.cluster.node_disks.layout_from_disks import plan_restart
from concoord_ray.on_ray.cluster.node_disks.node_disk import latest_metadata
from concoord_ray.on_ray.cluster.node_disks.node_tasks import _in_temp_dirs, _reaches
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import check_formats
from concoord_ray.on_ray.cluster.placement.ray_nodes import alive_nodes, find_head
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.cluster import session_directory
from concoord_ray.paxos.messages import Accepted, Joined, Role, is_stop_sign
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.disk.acceptor_state import Stored
from concoord_ray.storage.disk.data_directories import directory_of
from concoord_ray.storage.disk.decided_log_files import read_saved

logger = logging.getLogger(__name__)


def find_replaced(storage: str, name: str) -> tuple[int, tuple[str, ...]]:
    """Scan the disks for the ensembles that a recovery under this name would replace.

    Return their highest ``Plan.generation`` (0 if there are none), and their ids. Raises OtherVersion.
    """
    finds = disk_scan.scan_nodes(storage, name).finds
    check_formats(storage, name, finds)
    generations = (data.metadata.generation for _, data in finds if data.metadata is not None)
    return max(generations, default=0), tuple(sorted({data.ensemble for _, data in finds}))


class FoundState(NamedTuple):
    """The most advanced state that a replica has on a node's disk."""

    saved: SavedState
    origin: str
    #: Whether the disks also have enough data for an ordinary restart. Unlike a recovery, a restart loses nothing.
    can_restart: bool


def find_saved(storage: str, name: str, current: Plan | None, *, force: bool = False) -> FoundState | None:
    """For a recovery, fetch the state of the replica whose snapshot and log reach furthest. None if there is none.

    ``current`` is the run that has the name now, if any. If it has a first view, it is the ensemble to recover, so only
    its data count. Without a view it never served (as in an interrupted recovery), so only other ensembles' data count.

    Raises ConfigurationError if it is unclear which of several ensembles is the latest, or, without ``force``, if a
    node that may have a later state does not answer.
    """
    scan = disk_scan.scan_nodes(storage, name)
    finds = [(node, data) for node, data in scan.finds if data.may_have_begun]  # Skip ensembles that never served.
    config = None
    if current is not None:
        current_name = current.boot(Role.REPLICA, 0).data_directory().parent.name  # The directory of that run's data.
        if gcs.find_view(current) is None:
            finds = [(node, data) for node, data in finds if data.ensemble != current_name]
        else:
            finds = [(node, data) for node, data in finds if data.ensemble == current_name]
            config = current.config
    check_formats(storage, name, finds)
    furthest = _find_furthest_replica(storage, name, DiskScan(finds, scan.silent), force=force)
    if furthest is None:
        return None

    node, directory = furthest
    origin = f"{directory} on node {node:.8}"
    saved = disk_scan.read_on(node, read_saved, directory)
    if saved is None:
        return None
    saved = saved.for_replay(f"The state in {origin}")
    metadata = latest_metadata(data for _, data in finds)
    if config is None and metadata is not None:
        config = msgspec.msgpack.decode(metadata.config, type=Config)
    # Tell the caller whether an ordinary restart is possible too, which unlike a recovery loses no call.
    can_restart = metadata is not None and not plan_restart([metadata.view], finds).missing
    return FoundState(msgspec.structs.replace(saved, config=config), origin, can_restart)


def _find_furthest_replica(storage: str, name: str, scan: DiskScan, *, force: bool) -> tuple[str, Path] | None:
    """Return the node and the directory of the replica whose saved state reaches furthest, if any has one."""
    ensembles = sorted({data.ensemble for _, data in scan.finds})
    if len(ensembles) > 1:
        raise ConfigurationError(
            f"There are data of {len(ensembles)} ensembles called {name!r} in {storage}: {', '.join(ensembles)}. Give "
            f"the directory of one replica as source= (--source). You then have only the objects of that ensemble."
        )
    roots = {node: (directory_of(storage, name, data.ensemble),) for node, data in scan.finds}
    results, silent = disk_scan.ask_nodes(_reaches, roots)  # By node, (end slot, directory) for each replica there.
    _check_none_is_silent(name, scan.silent | silent, force=force)
    replicas = [(next_slot, directory, node) for node, reaches in results.items() for next_slot, directory in reaches]
    if not replicas:
        return None
    _, directory, node = max(replicas)
    return node, directory


def find_in_temp_dirs(plan: Plan, known: SavedState, *, force: bool) -> SavedState:
    """Return ``known``, or a later state from the temporary snapshots and journals of a run without ``storage=``.

    A recovery calls this with the best state that it has so far. Ray tasks read the files, because Ray may have been
    unable to restart the members while the disk was full. The acceptors' journals extend the latest snapshot.
    """
    alive = alive_nodes()
    boot = plan.boot(Role.REPLICA, 0)
    nodes = alive.keys() & gcs.find_layout(plan).nodes.values()
    arguments = {node: (boot, session_directory(alive[node]), node, known.next_slot) for node in nodes}
    results, silent = disk_scan.ask_nodes(_in_temp_dirs, arguments)
    _check_none_is_silent(plan.name, silent, force=force)
    states = [known]
    journals = []
    for states_of_node, journals_of_node in results.values():
        states += states_of_node
        journals += journals_of_node
    latest = max(states, key=lambda state: state.next_slot)
    values = decided_values(journals, latest.next_slot)
    return msgspec.structs.replace(latest, values=latest.values + values, config=plan.config)


def _check_none_is_silent(name: str, silent: Mapping[str, str], *, force: bool) -> None:
    """Raise ConfigurationError if a live node has not shown its data. With ``force``, only warn."""
    if not silent:
        return
    alive = alive_nodes().keys()  # A node that has just failed counts as alive until Ray notices, which ends its task.
    reasons = [f"node {node} {reason}" for node, reason in sorted(silent.items()) if node.split()[0] in alive]
    if reasons and not force:
        raise ConfigurationError(
            f"The ensemble {name!r} was not recovered, because a later state may exist: {'; '.join(reasons)}. Try "
            f"again when that node answers, or when `ray status` no longer lists it. To lose the calls that only it "
            f"has, add force=True (--force)."
        )
    for reason in reasons:
        logger.warning("a later state of %r may exist, but %s", name, reason)


def decided_values(journals: Iterable[set[Stored]], slot: int) -> tuple[bytes, ...]:
    """Reconstruct the decided log from the acceptors' journals, from ``slot`` up to the first gap.

    A recovery uses this to salvage calls that no replica has saved. A value is decided if a majority of its epoch's
    view accepted it in one ballot. A stop-sign (a membership change) ends an epoch.
    """
    counts = Counter(record for journal in journals for record in journal)  # How many acceptors have each record.
    views = {record.view.epoch: record.view for record in counts if type(record) is Joined}
    chosen = {
        (record.epoch, record.pvalue.slot): record.pvalue.value
        for record, count in counts.items()
        if type(record) is Accepted and count >= views[record.epoch].quorum
    }
    # An epoch has begun by ``slot`` if its view says so, or if the previous one has a stop-sign below ``slot``.
    epochs = [view.epoch for view in views.values() if view.first_slot <= slot]
    epochs += [epoch + 1 for (epoch, at), value in chosen.items() if at < slot and is_stop_sign(value)]
    epoch = max(epochs, default=0)
    values: list[bytes] = []
    while (value := chosen.get((epoch, slot + len(values)))) is not None:
        values.append(value)
        if is_stop_sign(value):  # Whatever the old epoch has decided above its stop-sign is void (Rule P6).
            epoch += 1
    return tuple(values)


def delete_stored(plan: Plan, nodes: Collection[str]) -> None:
    """Delete the directory of a run with ``storage=`` on these nodes and the head, if they respond."""
    directory = plan.boot(Role.REPLICA, 0).data_directory().parent
    ignore_errors = True
    disk_scan.ask_nodes(
        shutil.rmtree, dict.fromkeys(alive_nodes().keys() & {*nodes, find_head()}, (directory, ignore_errors))
    )
