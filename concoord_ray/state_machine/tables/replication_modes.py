"""Whether an object is replicated by its calls or by its state, and what its differences change in that (Rule R26).

An object without a mode is replicated by its calls, and has never differed::

    no mode ── differs ──▶ DIFFERED_ONCE ── differs again ──▶ DRIFTING ── its copy is small ──▶ SWITCHED
                                                                 ▲                                 │
                                                                 └─────── its copy is large ───────┘

Sizes are those of the object's whole group. An upgrade to another class starts over.
"""

from __future__ import annotations

from enum import IntEnum

from concoord_ray.protocol.copy_chain import MAX_COPY_BYTES, SMALL_COPY_BYTES


class Mode(IntEnum):
    """How one object is replicated."""

    #: By its calls. It has differed once, which a single copy repairs.
    DIFFERED_ONCE = 1
    #: By its calls, although it keeps differing: it is too large to be copied after each call.
    DRIFTING = 2
    #: By state, because it is small and has differed again.
    SWITCHED = 3
    #: By state, because its class has ``replicate="state"``.
    DECLARED = 4


BY_STATE = frozenset({Mode.SWITCHED, Mode.DECLARED})

_REMEDIES = (
    "Either remove the cause, such as id(), a set of a library's objects, or a @readonly method that changes "
    f'the object; or give its class replicate="state", which works up to {MAX_COPY_BYTES >> 20} MB.'
)
#: The text that ``inspect`` and the status show after an object's name. The first is said only until the repair.
EXPLANATIONS = {
    Mode.DIFFERED_ONCE: (
        f"has differed between the replicas, and waits for a copy. Until then its values may change in a failover. "
        f"{_REMEDIES}"
    ),
    Mode.DRIFTING: (
        f"keeps differing between the replicas, and is too large to be copied after each call (over "
        f"{SMALL_COPY_BYTES >> 10} kB). It is repaired from time to time, so its values may change in a failover. "
        f"{_REMEDIES}"
    ),
    Mode.SWITCHED: (
        "is replicated by state, because it has differed between the replicas more than once. Each call takes a second "
        "round trip, which puts a copy of the object into the log."
    ),
    Mode.DECLARED: (
        'is replicated by state, because its class has replicate="state". Each call takes a second round trip, which '
        "puts a copy of the object into the log."
    ),
}


def after_difference(mode: Mode | None) -> Mode:
    """Return an object's mode once the log says that it has differed."""
    if mode is None:
        return Mode.DIFFERED_ONCE
    return Mode.DRIFTING if mode is Mode.DIFFERED_ONCE else mode


def after_copy(mode: Mode, size_bytes: int) -> Mode:
    """Return an object's mode after a copy of this size."""
    if mode in (Mode.DRIFTING, Mode.SWITCHED):
        return Mode.SWITCHED if size_bytes <= SMALL_COPY_BYTES else Mode.DRIFTING
    return mode
