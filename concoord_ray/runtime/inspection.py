"""Report who holds one primitive, who waits for it, and for how long, to find out why a job is stuck.

A *primitive* is a replicated lock, semaphore, queue or the like, and a *grant* is one acquisition of it. An ``owner``
is a calling thread or asyncio task. ``inspection.holders_and_waiters`` reports on all objects of the ensemble.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

from concoord_ray.protocol.callers import CallSite
from concoord_ray.protocol.family_keys import shorten_name
from concoord_ray.protocol.reports import Holder, Inspection, Waiting
from concoord_ray.runtime.context import current
from concoord_ray.runtime.primitives import Held, Primitive, Waiter

_UNKNOWN = CallSite()


def inspect(primitive: Primitive, awaiting_loss: Iterable[Waiter] = ()) -> Inspection:
    """Return a report on one primitive's holders and waiters.

    ``awaiting_loss`` are the calls that are parked in the primitive's ``lost`` method, waiting for a grant to end.
    """
    _, grants = primitive._held()
    holders = tuple(map(holder_report, grants))
    waiting = tuple(map(waiter_report, chain.from_iterable(primitive._wait_queues())))
    return Inspection(
        primitive=repr(primitive),
        holders=holders,
        waiting=waiting,
        awaiting_loss=tuple(map(waiter_report, awaiting_loss)),
    )


def holder_report(held: Held) -> Holder:
    """Describe one holder for ``inspect()``: its process, its call site, and how long it has held its grant."""
    owner = held.owner
    effects = current().effects
    site = owner.site or _UNKNOWN
    return Holder(
        process=effects.describe(owner.session),
        session=owner.session,
        owner=owner.name,
        for_s=(effects.time_ns - held.since_ns) / 1e9,
        token=held.token,  # The fencing token.
        depth=held.depth,  # The recursion count, or the number of permits.
        name=shorten_name(owner.label),  # A display name that the caller has chosen.
        task=site.task,
        actor=site.actor,
        file=site.file,
        line=site.line,
        function=site.function,
        in_block=site.in_block,  # Whether it was acquired by ``with``.
    )


def waiter_report(waiter: Waiter) -> Waiting:
    """Describe one waiting call for ``inspect()``: its process, its call site, and how long it has waited."""
    owner = waiter.owner
    effects = current().effects
    site = owner.site or _UNKNOWN
    return Waiting(
        process=effects.describe(waiter.session),
        session=waiter.session,
        owner=owner.name,
        for_s=(effects.time_ns - waiter.parked_at_ns) / 1e9,
        name=shorten_name(owner.label) or waiter.primitive._label_of(waiter),  # The caller's choice, or a default.
        method=waiter.method,
        task=site.task,
        actor=site.actor,
        file=site.file,
        line=site.line,
        function=site.function,
        is_blocked=site.is_blocked,  # False if the caller has only started the call, as with ``.remote()``.
        has_timeout=waiter.has_timeout,
    )
