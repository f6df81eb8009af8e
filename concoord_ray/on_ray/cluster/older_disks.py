"""Read the state that an earlier release of this package has left on the nodes' disks, and plan a run from it.

The state is the newest snapshot of any replica, and the log that the acceptors' votes give after it. So it has every
acknowledged call, also after a crash. The new **run** (one start-to-stop lifetime of the ensemble) replays that log as
a dry run, and bootstraps from the result in new directories. The old directories stay untouched, for a rollback. The
run keeps the ensemble's id and secret, so handles and sessions continue as after any start from disks.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.initial_snapshot import check_retained_calls, last_token_of, open_snapshot
from concoord_ray.on_ray.cluster.node_disks import disk_scan
from concoord_ray.on_ray.cluster.node_disks.disk_scan import VERIFY_TIMEOUT_S, Finds
from concoord_ray.on_ray.cluster.node_disks.node_disk import NO_SNAPSHOT, all_votes, latest_metadata, read_snapshot_at
from concoord_ray.on_ray.cluster.node_disks.node_tasks import _accepted_from
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import choose_run, refusal_text
from concoord_ray.on_ray.cluster.records import run_plan
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Accepted, PValue, following_view
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import Resize, encode_message
from concoord_ray.protocol.decoding import command_of, decode_batch
from concoord_ray.protocol.fencing_tokens import next_generation
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.snapshots import header
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.storage.disk.data_directories import directory_of


def plan_update(old: Plan, until_s: float) -> tuple[Plan, SavedState]:
    """Return the plan of the run that continues the stopped run ``old``, and the state from which it starts.

    This waits for enough nodes, and asks the autoscaler for them. It changes no data. Raises as ``read_older_state``.
    """
    saved = read_older_state(old.config.storage, old.name, old.data_name or old.ensemble)
    size = _requested_size(saved, old.config)
    config = replace(old.config, acceptors=size.acceptors, replicas=size.replicas)
    members.await_nodes(old.name, config, size, until_s)
    run_id = run_plan.new_run_id()
    plan = Plan(
        name=old.name,
        ensemble=old.ensemble,
        secret=old.secret,
        config=config,
        # The new run's fencing tokens must start above every token that the old run has issued.
        generation=next_generation(time.time(), (old.generation,), last_token_of(saved)),
        run_id=run_id,
        replaced=(*old.replaced, old.data_name or old.ensemble),  # Marks the old directories as superseded.
        data_name=f"{old.ensemble}.{run_id}",
        is_first=False,  # It does not start empty.
    )
    return plan, saved


def read_older_state(storage: str, name: str, data_name: str) -> SavedState:
    """Return the state in the directories called ``data_name``, ready for a replay.

    Raises ConfigurationError if too few acceptors' data are there, and OtherVersion if it needs its own release.
    """
    root = directory_of(storage, name, data_name)
    scan = disk_scan.scan_nodes(storage, name, VERIFY_TIMEOUT_S, data_name=data_name)
    run, missing = choose_run(storage, name, scan.finds)
    metadata = latest_metadata(data for _, data in scan.finds)
    if run is None or metadata is None or missing:  # Only a majority of the acceptors is sure to know of the last call.
        raise ConfigurationError(refusal_text(storage, name, missing or "its data have just gone", scan))
    votes = all_votes(data for _, data in scan.finds)
    if any(acceptor.reader_format <= acceptor.format for acceptor in votes):
        raise ConfigurationError(
            f"A node with data in {root} has an earlier release, and cannot pass them to {RELEASE}. Nothing was "
            f"changed. Install concoord_ray {RELEASE} on every node."
        )
    saved = replace(
        _newest_snapshot(root, run.plan.ensemble, scan.finds),
        config=msgspec.msgpack.decode(metadata.config, type=Config),  # The settings under which the log was executed.
    )
    accepted = [
        vote
        for node, data in scan.finds
        for index, summary in data.acceptors.items()
        if summary is not None
        for vote in disk_scan.read_on(node, _accepted_from, root, index, summary.commit, saved.first_slot)
    ]
    view = following_view(header(saved.snapshot).extra) if saved.snapshot else None
    noop = encode_message(Batch(0, 0, (), rules_version=max(acceptor.format for acceptor in votes)))
    values = adopted_values(accepted, 0 if view is None else view.epoch, saved.first_slot, noop)
    saved = replace(saved, values=values).for_replay(f"The state in {root}")
    check_retained_calls(saved, str(root))
    return saved


def _newest_snapshot(root: Path, ensemble: str, finds: Finds) -> SavedState:
    snapshots = [(slot, node) for node, data in finds for slot in data.replicas.values()]
    slot, node = max(snapshots, default=(NO_SNAPSHOT, ""))
    if slot == NO_SNAPSHOT:  # The log begins at slot 0.
        return SavedState(ensemble)
    path, snapshot = disk_scan.read_on(node, read_snapshot_at, root, slot)
    return SavedState(ensemble, snapshot, snapshot_location=f"{path} on node {node:.8}")


def adopted_values(votes: Iterable[Accepted], epoch: int, slot: int, noop: bytes) -> tuple[bytes, ...]:
    """Return the log from ``slot`` on that a new leader of ``epoch``, and those of the later epochs, would propose.

    ``votes`` must be those of a majority in each of these epochs. As in phase 1, a slot gets the value with the highest
    ballot, which is the decided value if there is one (Rule P4). A slot without votes gets ``noop``.
    """
    by_epoch: dict[int, dict[int, PValue]] = {}
    for vote in sorted(votes, key=lambda vote: vote.pvalue.ballot):
        by_epoch.setdefault(vote.epoch, {})[vote.pvalue.slot] = vote.pvalue
    values: list[bytes] = []
    while highest := by_epoch.get(epoch):
        for each in range(slot + len(values), max(highest) + 1):
            values.append(highest[each].value if each in highest else noop)
            if (view := following_view(values[-1])) is not None:  # All above a stop-sign is void (Rule P6).
                epoch = view.epoch
                break
        else:
            break
    return tuple(values)


def _requested_size(saved: SavedState, config: Config) -> Size:
    """Return the numbers of acceptors and replicas that the settings, or else the last resizes, have asked for."""
    size = open_snapshot(saved).state.size or Size(config.acceptors, config.replicas)
    for batch in map(decode_batch, saved.values):
        for command in map(command_of, batch.entries):
            if type(command) is Resize:
                size = Size(command.acceptors or size.acceptors, command.replicas or size.replicas)
    return size
