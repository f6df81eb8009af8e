"""Small shared entries in Ray's GCS, separate from the records of runs (``gcs``).

They describe nodes (drains, the autoscaler), Ray itself, waiting or departed ensembles, sharded families, and jobs.
Each has its own key, and needs no compare-and-set. Other releases read and write the same keys.

Every function here blocks until the GCS answers. Never call one on a role's event loop.
"""

from __future__ import annotations

import time
from typing import NamedTuple

import msgspec

from concoord_ray.on_ray.ray_private.key_value_store import records
from concoord_ray.on_ray.ray_private.local_processes import MonitorMode

#: The entry of a start that waits for nodes is a lease: it expires after this long, in case its process has died.
_WAITING_VALID_S = 60.0


# Nodes.


def drained_nodes() -> set[str]:
    """Return the ids of the nodes marked by ``concoord drain``. The members of all ensembles must leave these nodes."""
    return {key.removeprefix("drain:") for key in records().keys("drain:")}


def mark_drained(node_id: str, *, is_drained: bool, timeout_s: float = 0.0) -> None:
    """Add a node to ``drained_nodes``, or remove it. ``timeout_s`` is how long the drain may wait for holders."""
    _put_or_delete(f"drain:{node_id}", str(timeout_s).encode() if is_drained else None)


def drain_timeout_s(node_id: str) -> float:
    """Return how long the drain of a node may wait for holders; 0 if ``concoord drain`` has not marked it."""
    return float(records().get(f"drain:{node_id}") or 0)


def find_monitor_mode(head_id: str) -> MonitorMode | None:
    """Return the mode of Ray's monitor on this head node, None if no process there has recorded it yet."""
    value = records().get(f"monitor:{head_id}")
    return None if value is None else MonitorMode(value.decode())


def set_monitor_mode(head_id: str, mode: MonitorMode) -> None:
    """Record the mode of Ray's monitor for processes on other nodes. It never changes while the head node lives."""
    records().put(f"monitor:{head_id}", mode.value.encode(), overwrite=False)


# Ray's version.


def find_ray_failures() -> list[str]:
    """Return the features that fail with this Ray, according to a registry's last ``ray_private.self_test``."""
    encoded = records().get("losses")  # The failures. Other releases use the same key.
    return msgspec.msgpack.decode(encoded, type=list[str]) if encoded else []


def set_ray_failures(failures: list[str]) -> None:
    """Record the result of ``ray_private.self_test``."""
    records().put("losses", msgspec.msgpack.encode(failures), overwrite=True)


# Ensembles that wait for nodes, have left, or have stopped.


def explain_waiting_start(name: str) -> str:
    """Explain, for a "no such ensemble" error, that its start is still waiting for nodes. Return "" if it is not."""
    encoded = records().get(f"waiting:{name}")
    if encoded is None:
        return ""
    n_joined, n_wanted, recorded_s = msgspec.msgpack.decode(encoded)
    if time.time() > recorded_s + _WAITING_VALID_S:  # The waiting process renews the entry, so it must have died.
        return ""
    return (
        f"A start of it is waiting for nodes: {n_joined} of {n_wanted} have joined the cluster. Wait for it with "
        f"'concoord status --ensemble {name} --wait-ready', or see with 'ray status' why the others are missing."
    )


def record_waiting_start(name: str, n_joined: int, n_wanted: int) -> None:
    """Record, or renew, that a start is waiting for nodes."""
    _put_or_delete(f"waiting:{name}", msgspec.msgpack.encode((n_joined, n_wanted, time.time())))


def clear_waiting_start(name: str) -> None:
    """Record that a start is no longer waiting for nodes."""
    _put_or_delete(f"waiting:{name}", None)


def find_departure(name: str) -> str | None:
    """Return the archive through which an ensemble has moved to a cluster that cannot be called from here, or None."""
    archive = records().get(f"departure:{name}")
    return None if archive is None else archive.decode()


def set_departure(name: str, archive: str | None) -> None:
    """Record the result of ``find_departure``."""
    _put_or_delete(f"departure:{name}", None if archive is None else archive.encode())


def find_saved_in(name: str) -> dict[str, str]:
    """Return ``Plan.saved_in`` of the name's last run, here or in a driver's previous cluster; empty if none."""
    return msgspec.json.decode(records().get(f"saved:{name}") or b"{}", type=dict[str, str])


def set_saved_in(name: str, saved_in: dict[str, str]) -> None:
    """Record the result of ``find_saved_in``."""
    _put_or_delete(f"saved:{name}", msgspec.json.encode(saved_in) if saved_in else None)


# Families.


class Spread(NamedTuple):
    """The ensembles over which a family was spread."""

    ensembles: list[str]
    #: The subset of ``ensembles`` that keep their state while they are stopped.
    durable: list[str]


def find_spreads(family: str) -> list[Spread]:
    """Return a ``Spread`` for each family with this name that may still exist."""
    prefix = f"family:{family!r}:"
    return [msgspec.json.decode(key.removeprefix(prefix), type=Spread) for key in records().keys(prefix)]


def mark_spread(family: str, spread: Spread, *, is_spread: bool) -> None:
    """Add a ``Spread`` to ``find_spreads``, or remove it."""
    _put_or_delete(f"family:{family!r}:{msgspec.json.encode(spread).decode()}", b"1" if is_spread else None)


# Jobs.


def find_referrers(name: str) -> list[str]:
    """Return the jobs and processes whose end has yet to be reported to this ensemble (``ended_jobs``)."""
    # "Keeper" is the stored name of a referrer: a job or process whose handles keep unnamed objects alive.
    return [key.removeprefix(f"keeper:{name}:") for key in records().keys(f"keeper:{name}:")]


def mark_referrer(name: str, referrer: str, *, is_referrer: bool) -> None:
    """Add a job or a process to ``find_referrers``, or remove it."""
    _put_or_delete(f"keeper:{name}:{referrer}", b"1" if is_referrer else None)


def find_job_default(job_id: str) -> str | None:
    """Return the name of a job's default ensemble: "" if the default was cleared, None if it was never set."""
    name = records().get(f"default:{job_id}")
    return None if name is None else name.decode()


def set_job_default(job_id: str, name: str) -> None:
    """Record the name of a job's default ensemble. An empty name clears the default."""
    records().put(f"default:{job_id}", name.encode(), overwrite=True)


def _put_or_delete(key: str, value: bytes | None) -> None:
    if value is None:
        records().delete(key)
    else:
        records().put(key, value, overwrite=True)
