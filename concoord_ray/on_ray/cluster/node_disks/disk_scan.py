"""Scan the disks of all live nodes for an ensemble's data, by one Ray task on each node (``node_disk``).

An unresponsive node may have data, so a scan also lists such nodes, as **silent**. A recovery starts a new ensemble
under the same name, with a new id and a higher **generation**, and the replaced ensemble's data may stay on the disks.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from concoord_ray.errors import ConfigurationError, OtherVersion, StorageError
from concoord_ray.on_ray.cluster.node_disks.node_disk import (
    NodeData,
    all_votes,
)
from concoord_ray.on_ray.cluster.node_disks.node_tasks import _answer, _scanned
from concoord_ray.on_ray.cluster.placement.placement_groups import can_hold_members
from concoord_ray.on_ray.cluster.placement.ray_nodes import alive_nodes
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.protocol.version_compatibility import RELEASE

logger = logging.getLogger(__name__)

#: How long one node may take to scan its disk.
_SCAN_TIMEOUT_S = 60.0
#: How long a node may verify snapshots, enough for some gigabytes. Unverified snapshots count as intact.
VERIFY_TIMEOUT_S = 20.0
_T = TypeVar("_T")
_decode_scan = msgspec.msgpack.Decoder(list[NodeData]).decode

#: The data that a scan has found, each with the id of its node.
Finds = Sequence[tuple[str, NodeData]]


class DiskScan(NamedTuple):
    """The result of scanning the nodes' disks for an ensemble."""

    finds: Finds
    #: Nodes that count as alive but gave no result, with the reason.
    silent: dict[str, str]

    @property
    def in_use(self) -> str:
        """A text that names one directory that another process has open, and that process. Empty if there is none."""
        texts = (f"{path} is in use by {holder}" for _, data in self.finds for path, holder in data.in_use.items())
        return min(texts, default="")

    @property
    def faults(self) -> dict[str, str]:
        """By path, what is wrong with damaged data."""
        return {path: fault for _, data in self.finds for path, fault in sorted(data.faults.items())}

    @property
    def is_only_damaged(self) -> bool:
        """Whether damage is the only reason that data are missing, so that waiting for more nodes would not help."""
        if not self.faults or self.in_use:
            return False
        ensembles = {data.ensemble for _, data in self.finds if data.may_have_begun}
        return all(
            _is_complete([data for _, data in self.finds if data.ensemble == ensemble]) for ensemble in ensembles
        )


def _is_complete(disks: Collection[NodeData]) -> bool:
    """Return whether all members of the newest view that any acceptor has joined have data, even if damaged."""
    joined = [view for votes in all_votes(disks) for view in votes.joined]
    if not joined:
        return False
    newest = max(joined, key=lambda view: view.epoch)
    acceptors = {index for data in disks for index in data.acceptors}
    replicas = {index for data in disks for index in data.replicas}
    return {member.index for member in newest.acceptors} <= acceptors and {*newest.replicas} <= replicas


def scan_nodes(
    storage: str, name: str, verify_timeout_s: float = 0.0, timeout_s: float | None = None, data_name: str = ""
) -> DiskScan:
    """Ask every live node for its data of the ensembles called ``name``, and filter the results by ``select_usable``.

    Each node verifies snapshots for at most ``verify_timeout_s``, and counts as silent after ``timeout_s``. ``storage``
    is the data's root folder on each node. ``data_name``, if given, selects a single ensemble's directory there.
    """
    alive = alive_nodes()
    results, silent = ask_nodes(_scanned, dict.fromkeys(alive, (storage, name, verify_timeout_s)), timeout_s)
    finds = [(node, data) for node in sorted(results) for data in _decode_scan(results[node])]
    eligible = {node for node in alive if can_hold_members(alive[node])}
    return DiskScan(
        select_usable(finds, eligible, data_name),
        {f"{node} ({alive[node]['NodeManagerAddress']})": reason for node, reason in silent.items()},
    )


def select_usable(finds: Finds, eligible: Collection[str], data_name: str = "") -> Finds:
    """Return the scan results that a restart can use. The ``eligible`` nodes, which can host members, come first.

    Ensembles that a recovery has replaced are omitted. So are an ineligible node's data that equal an eligible node's,
    which happens when nodes share a disk. If ``data_name`` is given, only that directory's data are returned.
    """
    metadata_by_id = {data.ensemble: data.metadata for _, data in finds if data.metadata is not None}
    recoveries = [metadata.generation for metadata in metadata_by_id.values() if not metadata.is_first]
    last_recovery = max(recoveries, default=0)  # An ``is_first`` ensemble started empty, so it has replaced none.
    replaced = {ensemble for ensemble, metadata in metadata_by_id.items() if metadata.generation < last_recovery}
    replaced.update(ensemble for metadata in metadata_by_id.values() for ensemble in metadata.replaced)
    finds = [(node, data) for node, data in finds if data.ensemble not in replaced and data_name in ("", data.ensemble)]
    preferred = [(node, data) for node, data in finds if node in eligible]
    preferred_data = [data for _, data in preferred]
    return preferred + [(node, data) for node, data in finds if node not in eligible and data not in preferred_data]


def count_nodes(nodes: list[str]) -> int:
    """Return how many of these nodes answer."""
    return len(nodes) - len(ask_nodes(_answer, dict.fromkeys(nodes, ())).silent)


class Answers(NamedTuple):
    """The outcome of one task on each of several nodes, by node id."""

    results: dict[str, Any]
    #: For each node that gave no result but may have data, the reason.
    silent: dict[str, str]


def ask_nodes(
    function: Callable[..., Any], arguments: Mapping[str, tuple[Any, ...]], timeout_s: float | None = None
) -> Answers:
    """Run ``function`` as a task on each node in ``arguments``, with that node's arguments, and gather the results.

    A node that fails or times out is listed as silent, unless it lacks this package, and so cannot have data. Raises
    OtherVersion if a node has a release that lacks the function's module.
    """
    if not arguments:
        return Answers({}, {})
    node_of = {_on(node, function).remote(*arguments[node]): node for node in arguments}
    ready, late = ray.wait(list(node_of), num_returns=len(node_of), timeout=timeout_s or _SCAN_TIMEOUT_S)
    results = {}
    silent = {node_of[ref]: "does not answer" for ref in late}
    for ref in ready:
        node = node_of[ref]
        try:
            results[node] = ray.get(ref)
        except StorageError as error:
            silent[node] = f"cannot read its disk: {error}"
        except ray.exceptions.RayTaskError as error:
            if f"No module named '{PACKAGE}." in str(error):  # Only a submodule is missing, so the node may have data.
                raise OtherVersion(
                    f"Node {node:.8} has a release of concoord_ray that {RELEASE} cannot work with. Nothing was "
                    f"changed. Install {RELEASE} on every node."
                ) from error
            if "No module" in str(error):  # Without concoord_ray, the node never had any data.
                logger.warning("node %s cannot list its data: %s", node, error)
            else:  # For example, the node has another release of this package.
                silent[node] = f"cannot list its data: {error.cause}"
        except ray.exceptions.RayError:
            silent[node] = "does not answer"
    return Answers(results, silent)


def read_on(node: str, read: Callable[..., _T], directory: Path, *arguments: object) -> _T:
    """Return ``read(directory, *arguments)``, computed on that node. Raises ConfigurationError."""
    try:
        result: _T = ray.get(_on(node, read).remote(directory, *arguments))
    except ray.exceptions.RayError as error:
        raise ConfigurationError(f"Node {node} cannot read {directory}: {error}. Try again.") from error
    return result


def _on(node: str, function: Callable[..., Any]) -> Any:
    """Return ``function`` as a Ray task that runs on this node, or else fails."""
    return _as_task(function).options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False))


@functools.cache
def _as_task(function: Callable[..., Any]) -> Any:
    return ray.remote(num_cpus=0)(function)
