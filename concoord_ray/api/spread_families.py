"""Keep a family that spreads over several ensembles complete, and keep its list of ensembles fixed.

Each ensemble has one **shard** of the family. A key's home follows from the list of ensembles, so with two different
lists one key could have two objects. The family's handle is ``SpreadHandle`` in ``api.handle``.
"""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from concoord_ray.api.ensemble import current_plan
from concoord_ray.client_on_ray.ensemble_connection import ask, ask_any
from concoord_ray.cluster import gcs_notes
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject
from concoord_ray.protocol.commands import LinkShards, Lookup, ObjectInfo
from concoord_ray.protocol.family_keys import other_list
from concoord_ray.protocol.lineage import are_related
from concoord_ray.ray_private.worker import is_forked

#: How long ``keyed`` waits for a recovered ensemble to say whether it still has its shard.
_LOOK_FOR_SHARD_S = 2.0


def find_complete(name: str, ensembles: tuple[str, ...]) -> str | None:
    """Return an ensemble that knows all shards of a family, or refuses this list. None if shards may be missing."""
    try:
        connection, info = ask_any(ensembles, Lookup(name))
    except (ConfigurationError, NoSuchObject):
        return None
    is_complete = info.shards and (is_forked() or not any(map(_is_lost, info.ensembles, info.shards)))
    return connection.plan.name if is_complete or info.ensembles != ensembles else None


def _is_lost(name: str, shard: tuple[str, int]) -> bool:
    """Return whether the ensemble ``name`` is known to have been made anew, or recovered without this shard."""
    plan = current_plan(name)
    if plan is None or plan.ensemble == shard[0]:
        return False
    try:
        ask(name, Lookup("", shard[1]), timeout_s=_LOOK_FOR_SHARD_S)
    except ConcoordError as error:  # An ensemble that does not answer must stop only its own keys.
        return isinstance(error, NoSuchObject)
    return not are_related(plan.ensemble, shard[0])


def check_list(name: str, ensembles: tuple[str, ...]) -> None:
    """Raise ConfigurationError if a family with this name has another list, which overlaps with ``ensembles``.

    An ensemble that has lost its state cannot refuse that itself. So ``note_list`` tells the GCS which others to ask.
    """
    ours = set(ensembles)
    for spread in gcs_notes.find_spreads(name):
        if ours.isdisjoint(spread.ensembles) or ours == set(spread.ensembles):
            continue
        running = list(filter(current_plan, spread.ensembles))
        for other in sorted(running, key=lambda each: each not in ours):
            with contextlib.suppress(NoSuchObject):
                if (info := ask(other, Lookup(name))[1]).shards and list(info.ensembles) == spread.ensembles:
                    raise other_list(name, info.ensembles, ensembles if len(ours) > 1 else ())
        if stopped := [each for each in spread.durable if each not in running]:
            raise ConfigurationError(
                f"The family {name!r} was created for {spread.ensembles}, a list that cannot be changed. If you have "
                f"deleted it, start {stopped} once more to confirm that. Else give the same ensemble=, or another name."
            )
        gcs_notes.mark_spread(name, spread, is_spread=False)


def note_list(name: str, ensembles: tuple[str, ...]) -> None:
    """Record for ``check_list`` that a family spreads over these ensembles."""
    plans = filter(None, map(current_plan, ensembles))
    durable = [plan.name for plan in plans if plan.config.storage or plan.config.archive]
    gcs_notes.mark_spread(name, gcs_notes.Spread(list(ensembles), durable), is_spread=True)


def linked(family: ObjectInfo) -> ObjectInfo:
    """Tell each shard of a family where all are, and return it with these ``shards``; unchanged if one is missing."""
    with contextlib.suppress(ConfigurationError, NoSuchObject):
        found = {name: ask(name, Lookup(family.name or "")) for name in family.ensembles}
        if all(info.ensembles == family.ensembles for _, info in found.values()):
            shards = tuple((connection.plan.ensemble, info.object_id) for connection, info in found.values())
            for _, (connection, info) in sorted(found.items()):
                connection.client.call(LinkShards(info.object_id, shards))
            return replace(family, shards=shards)
    return family
