"""Report who holds one primitive, who waits for it, and for how long, to find out why a job is stuck.

``tables.holders_and_waiters`` does the same for all objects of the ensemble.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

from concoord_ray.protocol.callers import CallSite
from concoord_ray.protocol.family_keys import shorten_name
from concoord_ray.protocol.reports import Holder, Inspection, Waiting
from concoord_ray.runtime.context import Held, Primitive, Waiter, current

_UNKNOWN = CallSite()


def inspect(primitive: Primitive, awaiting_loss: Iterable[Waiter] = ()) -> Inspection:
    """Return a report on one primitive's holders and waiters.

    ``awaiting_loss`` are the calls that are parked in the primitive's ``lost`` method, waiting for a grant to end.
    """
    holders = tuple(map(holder_report, primitive._held()[1]))
    waiting = tuple(map(waiter_report, chain.from_iterable(primitive._wait_queues())))
    return Inspection(repr(primitive), holders, waiting, tuple(map(waiter_report, awaiting_loss)))


def holder_report(held: Held) -> Holder:
    """Return the report on one holder."""
    owner = held.owner
    effects = current().effects
    for_s = (effects.time_ns - held.since_ns) / 1e9
    process = effects.describe(owner.session)
    site = owner.site or _UNKNOWN
    label = shorten_name(owner.label)
    return Holder(
        process, owner.session, owner.name, for_s, held.token, held.depth, label, *_where(site), site.in_block
    )


def waiter_report(waiter: Waiter) -> Waiting:
    """Return the report on one waiting call."""
    owner = waiter.owner
    effects = current().effects
    for_s = (effects.time_ns - waiter.parked_at_ns) / 1e9
    process = effects.describe(waiter.session)
    site = owner.site or _UNKNOWN
    label = shorten_name(owner.label) or waiter.primitive._label_of(waiter)
    how = site.is_blocked, waiter.has_timeout
    return Waiting(process, waiter.session, owner.name, for_s, label, waiter.method, *_where(site), *how)


def _where(site: CallSite) -> tuple[str, str, str, int, str]:
    return site.task, site.actor, site.file, site.line, site.function
