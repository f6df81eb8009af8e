"""Find a stopped ensemble by the data on the nodes' disks, when Ray has no record of it, and plan its restart.

Every live node is asked what its disk has. Nodes join a cluster one by one, and a directory may still belong to a
process that is ending, so missing data and busy directories are waited for. If data are still missing at the deadline,
an error names them, because an ensemble that started without the data of a majority would wait for them silently.

A node that does not answer may have data: no new ensemble begins before it answers, or Ray declares it dead. After a
restart of Ray's GCS, all earlier nodes count as alive for a while.

If GCS remembers the ensemble, the reconciler restarts the members of lost nodes on any others. Away from their data,
acceptors have no votes. If no leader can then be elected, ``find_homes`` finds the nodes that they must return to.

``put_together`` plans the restart as follows:

- **What to start**: every index that has data on some node, and every index of the newest view. That may be more than
  the ensemble needs, if it was being resized or a replica was away. The right size is in the log, which nobody can read
  before the ensemble runs. Extra members do no harm, while a missing one may be needed for a majority.
- **Where**: acceptor and replica of one index share a bundle, and so a node. If their data are on different nodes, the
  acceptor's node is chosen, because votes cannot be replaced, while a replica gets its state from the others. The
  replica's node is chosen only if the ensemble could not start without its snapshot, but can without this acceptor's
  data. An acceptor that never joined a view has no votes.
- **Which data of an acceptor**: of two incarnations, the one that the newest view names, else the one that came to the
  later epoch. Of two copies of one incarnation, the one with more commits, since the other has forgotten promises.
- **Whether it suffices**: replicas begin with the newest snapshot, and follow the log from its view to the newest one.
  Each of these views needs a majority of acceptors that can still show what they accepted from the snapshot's slot on.
  A view counts even if only its stop-sign was accepted by some acceptor, because the next leader may have to propose it
  again.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from concoord_ray.archive.manifest import Manifest
from concoord_ray.cluster import actors, gcs
from concoord_ray.cluster.actors import alive_nodes, can_hold_members
from concoord_ray.cluster.gcs import Plan, Run
from concoord_ray.cluster.placement import Layout
from concoord_ray.config import Config
from concoord_ray.disk.acceptor_state import EnsembleMetadata, Stored
from concoord_ray.disk.acceptor_storage import Votes, read_votes
from concoord_ray.disk.files import (
    HAS_BEGUN,
    OtherFormat,
    directories_of,
    directory_of,
    is_locked,
    is_seed,
    machine_faults,
    newest_first,
    read_file,
    slot_of,
    verify_snapshot,
)
from concoord_ray.disk.journal import read_all_votes
from concoord_ray.disk.log_files import read_saved
from concoord_ray.disk.temp_storage import temp_dir_of
from concoord_ray.errors import ConfigurationError, StorageCorrupt, StorageError
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Accepted, Joined, Member, Role, View, is_stop_sign, ordinal_of
from concoord_ray.protocol.older_saved_state import needs_older_log, too_old
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.snapshots import LAST_FORMAT, STATE_FORMAT
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, UNNAMED
from concoord_ray.ray_private.cluster import session_directory
from concoord_ray.roles.member_directory import Boot, MemberReport

logger = logging.getLogger(__name__)

#: How long one node may take to scan its disk.
_SCAN_TIMEOUT_S = 60.0
#: How long to wait for processes to release directories that are not needed.
_IN_USE_PATIENCE_S = 10.0
_LOOK_AGAIN_S = 0.5
#: How long a node may take to check snapshots, enough for some gigabytes; unchecked ones count as whole.
_READING_PATIENCE_S = 20.0
#: How long the reconciler waits for a scan; it asks again later.
_REPAIR_TIMEOUT_S = 15.0
_MEMBER = re.compile(rf"({Role.ACCEPTOR}|{Role.REPLICA})-(\d+)(?:\.\d+)?")
#: Stands for the slot of the newest snapshot if a replica has no snapshot.
NO_SNAPSHOT = -1
_T = TypeVar("_T")


class NodeData(msgspec.Struct, frozen=True):
    """The data of one ensemble on one node."""

    #: The name of the ensemble's directory: the ensemble's id, or its ``Plan.data_name``.
    ensemble: str
    #: The votes of each acceptor, by index; None for an acceptor whose data are damaged, or open in another process.
    acceptors: dict[int, Votes | None]
    #: By index, the slot of the newest usable snapshot.
    replicas: dict[int, int]
    #: Whether the ensemble may have begun: there are votes, a snapshot that is no seed, or data that cannot be read.
    may_have_begun: bool
    #: Directories that other processes have open.
    in_use: tuple[str, ...] = ()
    #: The error text for each damaged or unreadable file or directory, by path. The restart does not use these data.
    faults: dict[str, str] = {}
    #: Why this version of concoord_ray does not read the data; empty if it does.
    other_format: str = ""

    @property
    def metadata(self) -> EnsembleMetadata | None:
        """The ensemble's metadata, None if no acceptor here has it."""
        return _latest_metadata([self])


#: The data that a scan has found, each with the id of its node.
Finds = Sequence[tuple[str, NodeData]]


class DiskScan(NamedTuple):
    """The result of scanning the nodes' disks for an ensemble."""

    finds: Finds
    #: Nodes that count as alive but gave no result, with the reason.
    silent: dict[str, str]

    @property
    def in_use(self) -> list[str]:
        """The directories that other processes have open."""
        return sorted({directory for _, data in self.finds for directory in data.in_use})

    @property
    def faults(self) -> dict[str, str]:
        """By path, what is wrong with damaged data."""
        return {path: fault for _, data in self.finds for path, fault in sorted(data.faults.items())}

    @property
    def lacks_only_damaged_data(self) -> bool:
        """Whether damage is the only reason that data are missing, so that waiting for more nodes would not help."""
        ensembles = {data.ensemble for _, data in self.finds if data.may_have_begun}
        are_complete = (is_complete([data for _, data in self.finds if data.ensemble == each]) for each in ensembles)
        return bool(self.faults) and not self.in_use and all(are_complete)


def find_data(storage: str, name: str, until_s: float, archived: Manifest | None = None) -> Run | None:
    """Scan the nodes' disks for the ensemble called ``name``, and return the ``Run`` that restarts it.

    Return None if there are no data, or if another process has started the ensemble meanwhile. ``archived`` is the
    last manifest of the ensemble's archive. If it is given, data count only if they are in the directories of that
    manifest's run, and reach at least the slot at which the archive ends.

    The run has the ``release`` that has written the data. If that is an earlier one, the run must not be started.

    Raises ConfigurationError:

    - if there are two ensembles, and neither was recovered from the other;
    - if the data have another format, or another version of Python wrote them;
    - if the data found until ``until_s`` are not enough; at once if damage is the reason and no other node can have
      more;
    - if no data are found until ``until_s`` but may exist: a node does not answer, or has left with them.
    """
    patient_until_s = min(until_s, time.monotonic() + _IN_USE_PATIENCE_S)
    told: set[str] = set()
    seen = checked = DiskScan([], {})
    data_name = "" if archived is None else archived.owner.data_name
    newest = -1  # The highest generation that any scan has found.
    while gcs.find_plan(name) is None:
        found = _ask_nodes(storage, name, data_name=data_name)
        run, lack = judge(storage, name, found.finds)
        newest = max(newest, -1 if run is None else run.plan.generation)
        is_waiting = bool(found.in_use) and time.monotonic() < patient_until_s
        if run is not None and not lack and not is_waiting:
            if found != seen or checked.silent:
                seen = found
                checked = _ask_nodes(storage, name, _READING_PATIENCE_S, data_name=data_name)
            found = checked
            run, lack = judge(storage, name, found.finds)
        for fault in sorted({*found.faults.values()} - told):
            logger.warning("%s", fault)
            told.add(fault)
        has_left = (-1 if run is None else run.plan.generation) < newest
        if not lack and (has_left or (run is None and found.silent)):
            lack = "it is unknown whether any data exist" if found.silent else "no node with its data is in the cluster"
        if not lack and not is_waiting:
            return None if run is None or _is_stale(run, found.finds, archived) else run
        if lack and (time.monotonic() >= until_s or found.lacks_only_damaged_data):
            raise ConfigurationError(_refusal(storage, name, lack, found))
        time.sleep(_LOOK_AGAIN_S)
    return None


def _is_stale(run: Run, finds: Finds, archived: Manifest | None) -> bool:
    """Return whether the data in ``finds`` end at an earlier slot than the archive, and log a warning if so.

    The data suffice for a restart, so they include a majority of the acceptors. A majority has also accepted every
    slot in the archive. So data that end earlier must be an old copy, such as a snapshot of a volume.
    """
    voted = (votes.next_slot for votes in _all_votes(data for _, data in finds))
    next_slot = max([0, *voted, *(slot for _, data in finds for slot in data.replicas.values())])
    if archived is None or next_slot >= archived.next_slot:
        return False
    text = "the data of %r in %s are an old copy, and are not used: they end at slot %d, and the archive at slot %d"
    logger.warning(text, run.plan.name, run.plan.config.storage, next_slot, archived.next_slot)
    return True


def _refusal(storage: str, name: str, lack: str, found: DiskScan) -> str:
    """Return the text that says why the ensemble does not start, and what to do."""
    text = f"The ensemble {name!r} does not start from its data in {storage}: {lack}."
    if found.faults:
        text += f" Damaged, and not used: {', '.join(found.faults)}."
    if found.in_use:
        text += f" Other processes have {', '.join(found.in_use)}."
    if found.silent:
        silent = "; ".join(f"node {node} {why}" for node, why in sorted(found.silent.items()))
        text += f" {silent}: start Ray there again, or stop it for good and wait until `ray status` does not list it."
    text += " If there are nodes that have the rest, start them and call init() again; if there are none, start again "
    if any(data.replicas for _, data in found.finds):
        text += f"from what one replica's disk has (concoord recover --name {name} --storage {storage}), or "
    return f"{text}from a backup with recover(source=...)."


def judge(storage: str, name: str, finds: Finds) -> tuple[Run | None, str]:
    """Decide whether an ensemble can restart from the data that a scan has found.

    Return the run to start, or None if no acceptor's data give its settings. Also return a text that says which data
    are missing, or "" if the data suffice.
    """
    metadata_by_id = {data.ensemble: data.metadata for _, data in finds if data.metadata is not None}
    unknown = {data.ensemble: data for _, data in finds if data.may_have_begun and data.ensemble not in metadata_by_id}
    for _, data in finds:
        if data.other_format:
            raise ConfigurationError(
                f"The ensemble {name!r} does not start: {data.other_format} Nothing was changed. To begin without "
                f"them, move {directory_of(storage, name, data.ensemble)} out of {Path(storage, name)} on every node, "
                f"or give another storage=."
            )
    for ensemble, metadata in metadata_by_id.items():
        if metadata.ensemble != ensemble.partition(".")[0]:
            raise ConfigurationError(
                f"{directory_of(storage, name, ensemble)} has the data of {metadata.ensemble}: give it that name "
                f"again, or move it out of {Path(storage, name)}, on every node."
            )
    lack = ""
    if unknown:
        lack = (
            f"no acceptor of {', '.join(sorted(unknown))} is there and readable, so its settings are unknown (if it "
            f"is not needed, move its directory elsewhere on every node)"
        )
    if not metadata_by_id:
        return None, lack
    if len(metadata_by_id) > 1:
        raise ConfigurationError(
            f"There are data of {len(metadata_by_id)} ensembles called {name!r} in {storage}: "
            f"{', '.join(sorted(metadata_by_id))}. Move all but one of these directories elsewhere, on every node."
        )
    ((ensemble, metadata),) = metadata_by_id.items()
    metadata = _latest_metadata(data for _, data in finds if data.ensemble == ensemble) or metadata
    if metadata.python != sys.version_info.minor:
        raise ConfigurationError(
            f"{directory_of(storage, name, ensemble)} was written by Python 3.{metadata.python}, and this is "
            f"3.{sys.version_info.minor}; its log holds compiled code. Start the ensemble with the Python that it had. "
            f"To change it, call backup() there, and recover(source=...) here."
        )
    size, nodes, missing = put_together([metadata.view], [each for each in finds if each[1].ensemble == ensemble])
    config = msgspec.structs.replace(msgspec.msgpack.decode(metadata.config, type=Config), storage=storage)
    plan = Plan(name, metadata.ensemble, metadata.secret, config, metadata.generation, replaced=metadata.replaced)
    data_name = "" if ensemble == metadata.ensemble else ensemble
    plan = msgspec.structs.replace(plan, data_name=data_name, is_first=metadata.is_first)
    own = [data for _, data in finds if data.ensemble == ensemble]
    has_ended = _views([metadata.view], own)[-1].is_last
    run = Run(plan, layout=Layout(size, nodes).sized(size, config), view=metadata.view, has_ended=has_ended)
    run = msgspec.structs.replace(run, release=_release_of(own))
    return run, lack or missing


def _release_of(data: Iterable[NodeData]) -> str:
    """Return the latest release that has opened an acceptor's data, or ``UNNAMED`` for any before the last."""
    newest = max(votes.format for votes in _all_votes(data))
    return {STATE_FORMAT: RELEASE, LAST_FORMAT: LAST_RELEASE}.get(newest, UNNAMED)


class RestartPlan(NamedTuple):
    """The size of an ensemble to start, and the nodes of its members."""

    size: Size
    #: The node id for each member index; "" if no node has data for that index.
    nodes: dict[int, str]
    #: A text that says which data the ensemble lacks to go on; empty if it lacks none.
    lack: str


def put_together(known: Collection[View], finds: Finds, present: Mapping[int, str] | None = None) -> RestartPlan:
    """Choose the size of a restarting ensemble and the nodes of its members, from the data that the nodes have.

    ``known`` must contain at least one view of the ensemble.

    If the members are running, ``present`` maps each member index to its node. Members stay on that node unless another
    node has better data.
    """
    by_node = dict(sorted(finds, key=lambda find: find[0]))
    views = _views(known, by_node.values())
    indices = sorted(_indices(by_node.values()))
    nodes = {index: _best_node(index, views[-1], by_node, (present or {}).get(index)) for index in indices}
    lack = _lack(views, by_node, nodes)
    elsewhere = [
        (slot, index, node)
        for node, data in by_node.items()
        for index, slot in data.replicas.items()
        if slot != NO_SNAPSHOT and nodes[index] != node
    ]
    for _, index, node in sorted(elsewhere, reverse=True):
        if lack and not _lack(views, by_node, {**nodes, index: node}):
            nodes[index] = node
            lack = ""
    acceptors = {index for data in by_node.values() for index in data.acceptors}
    acceptors.update(member.index for view in _needed(views, by_node, nodes) or views[-1:] for member in view.acceptors)
    replicas = {*views[-1].replicas, *(index for data in by_node.values() for index in data.replicas)}
    size = Size(max(map(ordinal_of, acceptors)) + 1, max(map(ordinal_of, replicas)) + 1)
    return RestartPlan(size, dict.fromkeys(sorted(acceptors | replicas), "") | nodes, lack)


def is_complete(data: Collection[NodeData]) -> bool:
    """Return whether all members of the newest view that any acceptor has joined are in ``data``, even if damaged."""
    joined = [view for votes in _all_votes(data) for view in votes.joined]
    if not joined:
        return False
    newest = max(joined, key=lambda view: view.epoch)
    acceptors = {index for each in data for index in each.acceptors}
    replicas = {index for each in data for index in each.replicas}
    return {member.index for member in newest.acceptors} <= acceptors and {*newest.replicas} <= replicas


def _all_votes(data: Iterable[NodeData]) -> list[Votes]:
    return [votes for each in data for votes in each.acceptors.values() if votes is not None]


def _latest_metadata(data: Iterable[NodeData]) -> EnsembleMetadata | None:
    """Return the metadata of the acceptor that has voted for the highest slot, or None if no acceptor has metadata.

    The other acceptors may have missed a restart that changed the settings.
    """
    having = [votes for votes in _all_votes(data) if votes.metadata is not None]
    return max(having, key=lambda votes: votes.next_slot).metadata if having else None


def _indices(data: Iterable[NodeData]) -> set[int]:
    return {index for each in data for index in (*each.acceptors, *each.replicas)}


def _views(known: Collection[View], data: Collection[NodeData]) -> list[View]:
    """Return the views in ``known`` and in ``data``, sorted by epoch. The last may be proposed but not decided."""
    votes = _all_votes(data)
    views = {view.epoch: view for view in (*known, *(view for each in votes for view in each.joined))}
    following = [each for one in votes for each in one.proposed if each.view.epoch > max(views)]
    if following:
        newest = max(following, key=lambda each: (each.view.epoch, each.ballot)).view
        views[newest.epoch] = newest
    return [views[epoch] for epoch in sorted(views)]


def _best_node(index: int, newest: View, by_node: Mapping[str, NodeData], present: str | None) -> str:
    """Return the node that has the best data for the members with this index. Other members are not considered.

    Several nodes may be equally good, because they share a disk. Then indices are spread over them.
    """
    worth = {}
    for node, data in by_node.items():
        if index in data.acceptors or index in data.replicas:
            votes = data.acceptors.get(index)
            slot = data.replicas.get(index, NO_SNAPSHOT)
            if votes is None or (epoch := _epoch_of(index, votes, newest)) < 0:
                worth[node] = (-1, 0, slot)
            else:
                worth[node] = (epoch, votes.commit, slot)
    nodes = [node for node in worth if worth[node] == max(worth.values())]
    return present if present in nodes else nodes[ordinal_of(index) % len(nodes)]


def _epoch_of(index: int, votes: Votes, newest: View) -> int:
    """Return the epoch of ``newest`` if that view includes the acceptor, else the epoch of its stored ``votes``."""
    return newest.epoch if Member(Role.ACCEPTOR, index, votes.incarnation) in newest.acceptors else votes.epoch


def _newest_slot(by_node: Mapping[str, NodeData], nodes: Mapping[int, str]) -> int:
    """Return the slot of the newest snapshot that is on the planned node of its replica."""
    return max((by_node[node].replicas.get(index, NO_SNAPSHOT) for index, node in nodes.items()), default=NO_SNAPSHOT)


def _needed(views: Sequence[View], by_node: Mapping[str, NodeData], nodes: Mapping[int, str]) -> Sequence[View]:
    """Return the views that a restart has to pass through: the view of the newest snapshot, and all later views.

    The result is empty if all known views begin after that snapshot.
    """
    begin = max(_newest_slot(by_node, nodes), 0)
    return views[max((at for at, view in enumerate(views) if view.first_slot <= begin), default=len(views)) :]


def _lack(views: Sequence[View], by_node: Mapping[str, NodeData], nodes: Mapping[int, str]) -> str:
    """Return a text that says which data would be missing if the members started on ``nodes``, or "" if none would."""
    needed = _needed(views, by_node, nodes)
    if not needed:
        return f"the log begins at slot {views[0].first_slot}, and no replica's snapshot of what was before is there"
    begin = _newest_slot(by_node, nodes)
    return next(filter(None, (_lack_of(view, by_node, nodes, max(begin, view.first_slot)) for view in needed)), "")


def _lack_of(view: View, by_node: Mapping[str, NodeData], nodes: Mapping[int, str], from_slot: int) -> str:
    truncated = {}
    missing = []
    for member in view.acceptors:
        votes = by_node[nodes[member.index]].acceptors.get(member.index) if member.index in nodes else None
        if votes is None or votes.incarnation != member.incarnation:
            missing.append(member.index)
        elif votes.dropped_below > from_slot:
            truncated[member.index] = votes.dropped_below
    if len(view.acceptors) - len(missing) - len(truncated) >= view.quorum:
        return ""
    text = f"epoch {view.epoch} needs {view.quorum} of its acceptors {_listed(m.index for m in view.acceptors)}"
    if missing:
        text += f"; the data of {_listed(missing)} are not there"
    for index, below in truncated.items():
        text += f"; {index} has dropped the log below slot {below}, and no replica's snapshot goes so far"
    return text


def _listed(indices: Iterable[int]) -> str:
    return ", ".join(map(str, indices))


def find_homes(plan: Plan, layout: Layout) -> dict[int, str]:
    """Find the members that must move back to the nodes with their data before a leader can be elected.

    The result maps each such member index to the id of that node.
    """
    data_name = plan.data_name or plan.ensemble
    finds = _ask_nodes(plan.config.storage, plan.name, timeout_s=_REPAIR_TIMEOUT_S, data_name=data_name).finds
    reports = actors.describe(plan, layout.members(plan.config)).reports.values()
    if any(report.is_leader for report in reports):
        return {}
    return _moves_to_data(layout.nodes, reports, dict(finds))


def _moves_to_data(
    present: Mapping[int, str], reports: Collection[MemberReport], idle: Mapping[str, NodeData]
) -> dict[int, str]:
    """Return the new node of each member index that ``put_together`` would move off its ``present`` node.

    Nothing moves if the data on the present nodes suffice, or if those on the planned nodes would not suffice either.
    """
    by_node = _with_running_members(idle, present, reports)
    known = [report.view for report in reports if report.view is not None]
    known += [data.metadata.view for data in idle.values() if data.metadata is not None]
    if not known or not _lack(_views(known, by_node.values()), by_node, {i: n for i, n in present.items() if n}):
        return {}
    planned = put_together(known, list(by_node.items()), present)
    moves = {index: node for index, node in planned.nodes.items() if node and node != present.get(index, node)}
    return {} if planned.lack else moves


def _with_running_members(
    idle: Mapping[str, NodeData], present: Mapping[int, str], reports: Collection[MemberReport]
) -> dict[str, NodeData]:
    """Return each node's data: the scan results in ``idle``, completed from the ``reports`` of running members.

    A scan cannot read the directories that running members have open. A replica that has a node but does not answer
    may have a snapshot, so it is assumed to have one that is recent enough.
    """
    acceptors = {node: dict(idle[node].acceptors) if node in idle else {} for node in {*idle, *present.values()} - {""}}
    replicas = {node: dict(idle[node].replicas) if node in idle else {} for node in acceptors}
    dropped_below = max([0, *(r.dropped_below for r in reports), *(v.dropped_below for v in _all_votes(idle.values()))])
    slots = {index: dropped_below for report in reports if report.view is not None for index in report.view.replicas}
    for report in reports:
        member = report.member
        view = report.view
        if member.role is Role.REPLICA:
            slots[member.index] = max(report.applied_slot, report.durable_slot)
        elif member.role is Role.ACCEPTOR and (node := present.get(member.index)):
            joined = (view,) if view is not None and member in view.acceptors else ()
            # No copy of its data has more commits than the running acceptor.
            acceptors[node][member.index] = Votes(
                member.incarnation, sys.maxsize, None, joined, (), report.dropped_below
            )
    for index, slot in slots.items():
        if node := present.get(index):
            replicas[node][index] = slot
    return {node: NodeData("", acceptors[node], replicas[node], may_have_begun=True) for node in acceptors}


def find_replaced(storage: str, name: str) -> tuple[int, tuple[str, ...]]:
    """Scan the disks for the ensembles that a recovery under this name would replace.

    Return their highest ``Plan.generation`` (0 if there are none), and their ids.
    """
    finds = _ask_nodes(storage, name).finds
    generations = (data.metadata.generation for _, data in finds if data.metadata is not None)
    return max(generations, default=0), tuple(sorted({data.ensemble for _, data in finds}))


class FoundState(NamedTuple):
    """The most advanced state that a replica has on a node's disk."""

    saved: SavedState
    origin: str
    #: Whether the disks also have enough data for an ordinary restart. Unlike a recovery, a restart loses nothing.
    can_restart: bool


def find_saved(storage: str, name: str, current: Plan | None) -> FoundState | None:
    """Scan the nodes' disks for the replica whose snapshot and log reach furthest. Return None if none has any.

    ``current`` is the run that has the name now, if any. If that run has a first view, only its own data count. If it
    has none, as in a recovery that never began, only the data of other ensembles count.

    Raises ConfigurationError if it is unclear which of several ensembles is the latest.
    """
    scan = _ask_nodes(storage, name)
    finds = [(node, data) for node, data in scan.finds if data.may_have_begun]
    has_begun = current is not None and gcs.find_view(current) is not None
    if current is not None:
        own = current.boot(Role.REPLICA, 0).data_directory().parent.name
        finds = [(node, data) for node, data in finds if (data.ensemble == own) is has_begun]
    if len(ensembles := sorted({data.ensemble for _, data in finds})) > 1:
        raise ConfigurationError(
            f"There are data of {len(ensembles)} ensembles called {name!r} in {storage}: {', '.join(ensembles)}. Give "
            f"the directory of one replica as source=."
        )
    asked = {_on(node, _reaches).remote(directory_of(storage, name, data.ensemble)): node for node, data in finds}
    answers, silent = _answers(asked)
    for node, why in sorted({**scan.silent, **silent}.items()):
        logger.warning("node %s may have a later state of %r, but %s", node, name, why)
    reaches = [(*reach, asked[ref]) for ref, answer in answers for reach in answer]
    if not reaches:
        return None
    _, directory, node = max(reaches)
    origin = f"{directory} on node {node:.8}"
    if (saved := _read_on(node, read_saved, directory)) is None:
        return None
    saved = saved.without_older_log(f"The state in {origin}")
    metadata = _latest_metadata(data for _, data in finds)
    config = current.config if current is not None and has_begun else None
    if config is None and metadata is not None:
        config = msgspec.msgpack.decode(metadata.config, type=Config)
    can_restart = metadata is not None and not put_together([metadata.view], finds).lack
    return FoundState(msgspec.structs.replace(saved, config=config), origin, can_restart)


def find_last_snapshot(plan: Plan) -> FoundState:
    """Return the newest snapshot of a stopped run of an earlier release. That release's log is never replayed.

    Raises OtherVersion if an acceptor has a later call, as after a crash, or if the release is before the last.
    """
    storage = plan.config.storage
    root = directory_of(storage, plan.name, plan.data_name or plan.ensemble)
    scan = _ask_nodes(storage, plan.name, _READING_PATIENCE_S, data_name=root.name)
    run, lack = judge(storage, plan.name, scan.finds)
    if run is None or lack:  # Only a majority of the acceptors is sure to know of the last call.
        raise ConfigurationError(_refusal(storage, plan.name, lack or "its data have just gone", scan))
    votes = _all_votes(data for _, data in scan.finds)
    if not all(acceptor.format for acceptor in votes):
        raise ConfigurationError(
            f"A node with data in {root} has an earlier release, and cannot tell whether {RELEASE} can start from "
            f"them. Nothing was changed. Install concoord_ray {RELEASE} on every node. Or start the ensemble with "
            f"{LAST_RELEASE}, and then call concoord.restart({plan.name!r}) here."
        )
    if run.release != LAST_RELEASE:
        raise too_old(f"The state in {root}")
    snapshots = [(slot, node) for node, data in scan.finds for slot in data.replicas.values()]
    slot, node = max(snapshots, default=(NO_SNAPSHOT, ""))
    if any(slot < acceptor.needed_below for acceptor in votes):
        raise needs_older_log(f"The state in {root}")
    path, snapshot = _read_on(node, _snapshot_at, root, slot)
    origin = f"{path} on node {node:.8}"
    return FoundState(SavedState.of(snapshot).without_older_log(origin), origin, can_restart=False)


def _read_on(node: str, read: Callable[..., _T], directory: Path, *more: object) -> _T:
    try:
        found: _T = ray.get(_on(node, read).remote(directory, *more))
    except ray.exceptions.RayError as error:
        raise ConfigurationError(f"Node {node} cannot read {directory}: {error}. Try again.") from error
    return found


def find_in_temp_dirs(plan: Plan, known: SavedState) -> SavedState:
    """Return ``known``, or a later state from the snapshots and journals of a run without ``storage=``.

    Tasks read them, because Ray may not have been able to restart the members while the disk was full.
    """
    alive = alive_nodes()
    boot = plan.boot(Role.REPLICA, 0)
    nodes = alive.keys() & gcs.find_layout(plan).nodes.values()
    asked = {_on(n, _in_temp_dirs).remote(boot, session_directory(alive[n]), n, known.next_slot): n for n in nodes}
    answers, silent = _answers(asked)
    for node, why in sorted(silent.items()):
        logger.warning("node %s may have a later state of %r, but %s", node, plan.name, why)
    saved: SavedState = max([known, *(s for _, (states, _) in answers for s in states)], key=lambda s: s.next_slot)
    values = decided([each for _, (_, journals) in answers for each in journals], saved.next_slot)
    return msgspec.structs.replace(saved, values=saved.values + values, config=plan.config)


def decided(journals: Iterable[set[Stored]], slot: int) -> tuple[bytes, ...]:
    """Return the values that a majority has accepted in one ballot, from ``slot`` up to the first gap."""
    counts = Counter(record for journal in journals for record in journal)
    views = {each.view.epoch: each.view for each in counts if type(each) is Joined}
    votes = (each for each in counts if type(each) is Accepted and counts[each] >= views[each.epoch].quorum)
    chosen = {(each.epoch, each.pvalue.slot): each.pvalue.value for each in votes}
    ended = (epoch + 1 for (epoch, at), value in chosen.items() if at < slot and is_stop_sign(value))
    epoch = max([*ended, *(view.epoch for view in views.values() if view.first_slot <= slot)], default=0)
    values: list[bytes] = []
    while (value := chosen.get((epoch, slot + len(values)))) is not None:
        values.append(value)
        epoch += is_stop_sign(value)  # Later slots of the old epoch are void (Rule P6).
    return tuple(values)


def delete_stored(plan: Plan, nodes: Collection[str]) -> None:
    """Delete the directory of a run with ``storage=`` from those of these nodes that answer."""
    directory = plan.boot(Role.REPLICA, 0).data_directory().parent
    _answers({_on(node, shutil.rmtree).remote(directory, True): node for node in alive_nodes().keys() & nodes})


def count_nodes(nodes: list[str]) -> int:
    """Return how many of these nodes answer."""
    asked = {_on(node, _answer).remote(): node for node in nodes}
    return len(asked) - len(_answers(asked)[1])


def _ask_nodes(
    storage: str, name: str, patience_s: float = 0.0, timeout_s: float | None = None, data_name: str = ""
) -> DiskScan:
    alive = alive_nodes()
    asked = {_on(node, _scanned).remote(storage, name, patience_s): node for node in alive}
    answers, silent = _answers(asked, timeout_s)
    found = {asked[ref]: msgspec.msgpack.decode(answer, type=list[NodeData]) for ref, answer in answers}
    finds = [(node, data) for node in sorted(found) for data in found[node]]
    able = {node for node in alive if can_hold_members(alive[node])}
    return DiskScan(
        usable(finds, able, data_name),
        {f"{node} ({alive[node]['NodeManagerAddress']})": silent[node] for node in silent},
    )


def usable(finds: Finds, able: Collection[str], data_name: str = "") -> Finds:
    """Return the scan results that a restart can use. Results from ``able`` nodes, which can run members, come first.

    Ensembles that a recovery has replaced are left out. So are data on other nodes that equal the data on an ``able``
    node, which happens when nodes share a disk. If a ``data_name`` is given, all other data are left out too.
    """
    metadata_by_id = {data.ensemble: data.metadata for _, data in finds if data.metadata is not None}
    latest = max((metadata.generation for metadata in metadata_by_id.values() if not metadata.is_first), default=0)
    past = {ensemble for ensemble, metadata in metadata_by_id.items() if metadata.generation < latest}
    past.update(ensemble for metadata in metadata_by_id.values() for ensemble in metadata.replaced)
    finds = [(node, data) for node, data in finds if data.ensemble not in past and data_name in ("", data.ensemble)]
    first = [(node, data) for node, data in finds if node in able]
    held = [data for _, data in first]
    return first + [(node, data) for node, data in finds if node not in able and data not in held]


def _answers(asked: Mapping[Any, str], timeout_s: float | None = None) -> tuple[list[tuple[Any, Any]], dict[str, str]]:
    """Wait for the tasks in ``asked``, which maps each task's ref to the node that runs it.

    Return the (ref, result) pairs, and an error text for each node that gave no result but may have data.
    """
    if not asked:
        return [], {}
    ready, late = ray.wait(list(asked), num_returns=len(asked), timeout=timeout_s or _SCAN_TIMEOUT_S)
    answers = []
    silent = {asked[ref]: "does not answer" for ref in late}
    for ref in ready:
        try:
            answers.append((ref, ray.get(ref)))
        except StorageError as error:
            silent[asked[ref]] = f"cannot read its disk: {error}"
        except ray.exceptions.RayTaskError as error:
            if "No module" in str(error):  # Without concoord_ray it never had any data.
                logger.warning("node %s cannot list its data: %s", asked[ref], error)
            else:  # For example with another version.
                silent[asked[ref]] = f"cannot list its data: {error.cause}"
        except ray.exceptions.RayError:
            silent[asked[ref]] = "does not answer"
    return answers, silent


def _on(node: str, function: Callable[..., Any]) -> Any:
    return _as_task(function).options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False))


def scan_disk(storage: str, name: str, patience_s: float = 0.0) -> list[NodeData]:
    """Return this node's data of every ensemble called ``name``. Raises ``StorageFailed`` if the disk is unreadable.

    It changes nothing and takes no exclusive lock, so it may run while another process starts the same ensemble, or
    while the last one is still ending. Data that another process has open are reported as ``in_use``, not as damaged,
    so that the scan can be repeated later.

    Snapshots are verified for at most ``patience_s`` seconds. Whatever is unverified by then counts as undamaged.
    """
    root = Path(storage, name)
    until_s = time.monotonic() + patience_s
    with machine_faults(root):
        directories = sorted(path for path in root.iterdir() if path.is_dir()) if root.is_dir() else []
        found = [_DataReader(directory, until_s).read() for directory in directories]
    return [data for data in found if data.acceptors or data.replicas or data.may_have_begun]


class _DataReader:
    """Reads the data that one ensemble has stored on this node's disk."""

    def __init__(self, directory: Path, until_s: float) -> None:
        self._directory = directory
        self._until_s = until_s
        self._in_use: list[str] = []
        self._faults: dict[str, str] = {}

    def read(self) -> NodeData:
        """Return the ensemble's data on this node."""
        try:
            return self._read_members()
        except OtherFormat as error:
            return NodeData(self._directory.name, {}, {}, may_have_begun=True, other_format=str(error))

    def _read_members(self) -> NodeData:
        names = {path.name: _MEMBER.fullmatch(path.name) for path in self._directory.iterdir()}
        members = sorted({(found[1], int(found[2])) for found in names.values() if found is not None})
        acceptors: dict[int, Votes | None] = {}
        replicas: dict[int, int] = {}
        # An acceptor's directory that was set aside (renamed) is not read, but shows that the ensemble may have begun.
        may_have_begun = any(name.startswith(Role.ACCEPTOR) for name, found in names.items() if found is None)
        for role, index in members:
            directories = [path for _, path in directories_of(self._directory / f"{role}-{index}") if path.is_dir()]
            if role == Role.ACCEPTOR:
                memories = [votes for path in directories for votes in self._votes_in(path)]
                if memories:
                    # The acceptor will choose in the same way: the highest epoch, and then the latest directory.
                    readable = [votes for votes in reversed(memories) if votes is not None]
                    acceptors[index] = max(readable, key=lambda votes: votes.epoch, default=None)
                    may_have_begun |= any(votes.joined for votes in readable)
            else:
                snapshots = [path for path in directories for path in self._newest_in(path)]
                replicas[index] = max(map(slot_of, snapshots), default=NO_SNAPSHOT)
                may_have_begun |= not all(map(is_seed, snapshots))
                # A replica creates HAS_BEGUN once the first view is decided. If that file exists but no acceptor has
                # data here, an acceptor's directory was deleted.
                may_have_begun |= not acceptors and any((path / HAS_BEGUN).exists() for path in directories)
        may_have_begun |= bool(self._in_use or self._faults)
        return NodeData(self._directory.name, acceptors, replicas, may_have_begun, tuple(self._in_use), self._faults)

    def _votes_in(self, directory: Path) -> list[Votes | None]:
        """Return a list with the acceptor's votes: ``[None]`` if they cannot be read, ``[]`` if there are no data."""
        if self._is_in_use(directory):
            return [None]
        try:
            votes = read_votes(directory)
        except OtherFormat:
            raise
        except StorageError as error:
            if not self._is_in_use(directory):  # Otherwise it was opened just now.
                self._faults[str(directory)] = str(error)
            return [None]
        return [] if votes is None else [votes]

    def _newest_in(self, directory: Path) -> list[Path]:
        """Return the newest snapshot that a replica could start from, empty if there is none."""
        if self._is_in_use(directory):
            return []
        with contextlib.suppress(FileNotFoundError):  # It was set aside just now.
            for path in newest_first(directory):
                try:
                    verify_snapshot(path, self._until_s)
                except OtherFormat:
                    raise
                except StorageError as error:
                    self._faults[str(path)] = str(error)
                    if not isinstance(error, StorageCorrupt):  # The replica will not look further either.
                        break
                else:
                    return [path]
        return []

    def _is_in_use(self, directory: Path) -> bool:
        is_it = is_locked(directory)
        if is_it:
            self._in_use.append(str(directory))
        return is_it


def _scanned(storage: str, name: str, patience_s: float) -> bytes:
    return msgspec.msgpack.encode(scan_disk(storage, name, patience_s))


def _reaches(root: Path) -> list[tuple[int, Path]]:
    """Return (slot at which the saved state ends, directory) for each replica under ``root`` that has saved state."""
    directories = (path for path in root.glob(f"{Role.REPLICA}-*") if _MEMBER.fullmatch(path.name) and path.is_dir())
    return [(saved.next_slot, path) for path in directories if (saved := read_saved(path)) is not None]


def _snapshot_at(root: Path, slot: int) -> tuple[Path, bytes]:
    """Return the path and the content of a sound snapshot of this slot, from any replica under ``root``."""
    directories = (path for path in root.glob(f"{Role.REPLICA}-*") if _MEMBER.fullmatch(path.name) and path.is_dir())
    for path in (path for directory in directories for path in newest_first(directory) if slot_of(path) == slot):
        with contextlib.suppress(StorageCorrupt):
            return path, read_file(path)[1]
    raise StorageCorrupt(f"no replica has a sound snapshot of slot {slot}")


def _in_temp_dirs(boot: Boot, session: Path, node: str, slot: int) -> tuple[list[SavedState | None], list[set[Stored]]]:
    """Return the replicas' snapshots on this node that are later than ``slot``, and the acceptors' records."""
    run = boot.data_directory(str(temp_dir_of(session, node))).parent
    return [read_saved(path) for reach, path in _reaches(run) if reach > slot], read_all_votes(run)


def _answer() -> bytes:
    return b""


@functools.cache
def _as_task(function: Callable[..., Any]) -> Any:
    return ray.remote(num_cpus=0)(function)
