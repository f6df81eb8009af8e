"""Create and validate sharded families. A *family* has one object per key, and one *shard* in each of its ensembles.

A key's shard is computed from the list of ensembles, so the list must never change: with two different lists, one key
could have two objects. A family is *complete* once every shard knows the ids of all shards. The GCS also records each
list (a ``Spread``). The family's handle is ``SpreadHandle`` in ``caller.handle``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

import ray
from msgspec.structs import replace

from concoord_ray.api.ensembles.ensemble import attach_or_init, current_plan, has_ray
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject
from concoord_ray.on_ray.caller.ensemble_connection import (
    EnsembleConnection,
    ask,
    ask_any,
    connection_to,
    find_connection,
)
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.ray_start import start_or_join_ray
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.ray_private.worker import is_forked
from concoord_ray.protocol.commands import Create, LinkShards, Lookup, ObjectInfo
from concoord_ray.protocol.family_keys import other_ensembles_error
from concoord_ray.protocol.lineage import are_related

#: How long ``keyed`` waits for a recovered ensemble to say whether it still has its shard.
_SHARD_LOOKUP_TIMEOUT_S = 2.0


def create_spread_family(creation: Create, create_in: Callable[[EnsembleConnection], Handle[Any]]) -> Handle[Any]:
    """Find a complete family through one ensemble, or else create all shards. ``create_in`` creates one shard.

    Racing processes visit the ensembles in the same order, so of two different lists, one fails at the first shared
    ensemble, before its process can call a key. Ensembles that already have the name come first, so that a refused
    attempt leaves no shards behind in the other ensembles.
    """
    name = creation.name or ""
    if (complete_in := _find_complete(name, creation.ensembles)) is not None:
        family = create_in(connection_to(complete_in))  # This only looks the family up, or raises for another list.
    else:
        connections = [attach_or_init(ensemble) for ensemble in sorted(creation.ensembles)]
        connections.sort(key=partial(_is_name_missing, name))
        shards = [create_in(connection) for connection in connections]
        family = shards[0]
        family.concoord_update(link_shards(family.concoord_info()))  # Makes the family complete.
    if has_ray():
        _record_ensemble_list(name, creation.ensembles)
    return family


def _is_name_missing(name: str, connection: EnsembleConnection) -> bool:
    try:
        connection.client.call(Lookup(name), readonly=True)
    except NoSuchObject:
        return True
    return False


def _find_complete(name: str, ensembles: tuple[str, ...]) -> str | None:
    """Return the name of an ensemble that knows all shards or will reject this list; None if shards may be missing."""
    try:
        connection, info = ask_any(ensembles, Lookup(name))
    except (ConfigurationError, NoSuchObject):
        return None
    is_complete = bool(info.shards)
    if is_complete and not is_forked():  # A forked child cannot ask Ray which ensembles run.
        is_complete = not any(map(_has_lost_shard, info.ensembles, info.shards))
    will_refuse = info.ensembles != ensembles
    return connection.plan.name if is_complete or will_refuse else None


def _has_lost_shard(ensemble: str, shard: tuple[str, int]) -> bool:
    """Return whether an ensemble is known to have been recreated, or recovered without its shard."""
    ensemble_id, family_id = shard
    plan = current_plan(ensemble)
    if plan is None or plan.ensemble == ensemble_id:
        return False
    try:
        ask(ensemble, Lookup("", family_id), timeout_s=_SHARD_LOOKUP_TIMEOUT_S)
    except ConcoordError as error:  # An unresponsive ensemble must make only its own keys unavailable.
        return isinstance(error, NoSuchObject)
    return not are_related(plan.ensemble, ensemble_id)  # In an unrelated ensemble, the id is another object's.


def link_shards(family: ObjectInfo) -> ObjectInfo:
    """Send every shard the ids of all shards, and return ``family`` with them, or unchanged if a shard is missing."""
    with contextlib.suppress(ConfigurationError, NoSuchObject):
        answers = {ensemble: ask(ensemble, Lookup(family.name or "")) for ensemble in family.ensembles}
        if all(info.ensembles == family.ensembles for _, info in answers.values()):
            shards = tuple((connection.plan.ensemble, info.object_id) for connection, info in answers.values())
            for _, (connection, info) in sorted(answers.items()):
                connection.client.call(LinkShards(info.object_id, shards))
            return replace(family, shards=shards)
    return family


def check_ensemble_list(name: str, ensembles: tuple[str, ...]) -> None:
    """Raise ConfigurationError if a family with this name has a different list that overlaps with ``ensembles``.

    An ensemble that has lost its state cannot detect this conflict, so the GCS records which other ensembles to ask.
    """
    if not has_ray():  # A local test ensemble or a forked child has no GCS.
        return
    if not ray.is_initialized() and find_connection(ensembles[0]) is None:
        start_or_join_ray()  # This may connect to a cluster that already has the family.
    for spread in gcs_entries.find_spreads(name):
        is_conflicting = not set(ensembles).isdisjoint(spread.ensembles) and set(ensembles) != set(spread.ensembles)
        if is_conflicting:
            _check_is_deleted(name, spread, ensembles)
            gcs_entries.mark_spread(name, spread, is_spread=False)  # It was deleted, so drop the stale record.


def _check_is_deleted(name: str, spread: gcs_entries.Spread, wanted: tuple[str, ...]) -> None:
    """Raise ConfigurationError unless the family was deleted from the old list ``spread``, and may use ``wanted``.

    The running ensembles are queried. A stopped ensemble with saved state cannot confirm the deletion, so it is an
    error.
    """
    running = [ensemble for ensemble in spread.ensembles if current_plan(ensemble)]
    for ensemble in sorted(running, key=lambda ensemble: ensemble not in wanted):  # Ensembles in both lists first.
        try:
            _, info = ask(ensemble, Lookup(name))
        except NoSuchObject:
            continue
        if info.shards and list(info.ensembles) == spread.ensembles:  # The complete old family still exists.
            raise other_ensembles_error(name, info.ensembles, wanted if len(wanted) > 1 else ())
    # An ensemble with storage or an archive may come back with its shard.
    stopped = [ensemble for ensemble in spread.durable if ensemble not in running]
    if stopped:
        raise ConfigurationError(
            f"The family {name!r} was created for {spread.ensembles}, a list that cannot be changed. If you have "
            f"deleted it, start {stopped} once more to confirm that. Else give the same ensemble=, or another name for "
            f"a new, empty family."
        )


def _record_ensemble_list(name: str, ensembles: tuple[str, ...]) -> None:
    """Record the family's list of ensembles in the GCS, for ``check_ensemble_list``."""
    plans = filter(None, map(current_plan, ensembles))
    durable = [plan.name for plan in plans if plan.config.storage or plan.config.archive]
    gcs_entries.mark_spread(name, gcs_entries.Spread(list(ensembles), durable), is_spread=True)
