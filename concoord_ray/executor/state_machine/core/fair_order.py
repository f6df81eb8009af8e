"""Fair queueing of the objects that wait for a time slice, when more repeated timers are due than can run.

Objects whose timers have about the same delay share a **lane**. The lanes are served round-robin, and so are the
objects in each lane. A timer that fires twice a second therefore does not wait behind thousands that poll a hundred
times a second, an object gains nothing by having many tasks, and no object starves. Objects that have just started to
repeat get separate lanes, like new flows in FQ-CoDel, so that a call with a few short sleeps also overtakes the
pollers.

The order is only a hint for the leader. It is not in snapshots, and may differ between replicas.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from itertools import chain, islice, zip_longest

#: An object counts as new for this many time slices.
_NEW_FOR_SLICES = 8
_MILLISECOND_NS = 1_000_000

#: The bit length of the delay in milliseconds, and whether the objects are new.
_Lane = tuple[int, bool]


class FairOrder:
    """A queue of object ids."""

    def __init__(self) -> None:
        #: The lanes that have objects, and the objects in each, in the order in which they are served.
        self._lanes: OrderedDict[_Lane, OrderedDict[int, None]] = OrderedDict()
        self._lane_of: dict[int, _Lane] = {}
        #: How often each object was queued for a time slice since ``count_as_new``.
        self._n_slices: dict[int, int] = {}

    def add(self, object_id: int, delay_ns: int) -> None:
        """Queue an object in the lane for this delay, unless the object is already queued."""
        if object_id in self._lane_of:
            return
        n_slices = self._n_slices.get(object_id, 0)
        self._n_slices[object_id] = n_slices + 1
        lane = (delay_ns // _MILLISECOND_NS).bit_length(), n_slices < _NEW_FOR_SLICES
        self._lane_of[object_id] = lane
        self._lanes.setdefault(lane, OrderedDict())[object_id] = None

    def remove(self, object_id: int) -> None:
        """Dequeue an object, and move its lane to the back."""
        lane = self._lane_of.pop(object_id)
        del self._lanes[lane][object_id]
        if self._lanes[lane]:
            self._lanes.move_to_end(lane)
        else:
            del self._lanes[lane]

    def first(self, count: int) -> list[int]:
        """Return the next ``count`` objects to serve, interleaving the lanes."""
        rounds = zip_longest(*self._lanes.values())
        return list(islice((object_id for object_id in chain.from_iterable(rounds) if object_id is not None), count))

    def count_as_new(self, object_id: int) -> None:
        """Reset an object's slice count, because a timer that a call has set may start a new series of sleeps."""
        self._n_slices.pop(object_id, None)

    def prune_counts(self, object_ids: Collection[int]) -> None:
        """Discard the slice counts of all other objects, which may have been deleted."""
        self._n_slices = {object_id: count for object_id, count in self._n_slices.items() if object_id in object_ids}
