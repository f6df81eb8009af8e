"""Derive the seeds of the random values in user code from the entropy that the leader has put into the batch.

Every replica gets the same seeds. A seed does not depend on what other objects have drawn. Otherwise a fault record
that skips their calls in a replay would change random values that this object's callers have already seen.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from random import Random
from typing import Any

from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.protocol.execution_marker import Marker
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.hash_numbers import series
from concoord_ray.runtime.safe_repr import type_name


class RandomSeeds:
    """Gives each use of randomness in a slot a unique name, from which its seed is derived."""

    def __init__(self, state: ReplicatedState, marker: Marker) -> None:
        self._state = state
        self._marker = marker
        #: Per-slot state, which the state machine resets: the number of generators, by object id; the number of seeds
        #: taken without a session, by (entry, object id); and each series of hash numbers, by its name.
        self.counts: dict[int | tuple[object, ...], Any] = {}

    def new_generator(self) -> Random:
        """Return a generator for ``concoord.random()``, seeded from the slot, the object and a counter."""
        state = self._state
        object_id = current().object_id
        count = self.counts.get(object_id, 0) + 1
        self.counts[object_id] = count
        name = f"{state.ensemble}/{state.next_slot}/{count + (object_id << 32)}"
        # The output of a ``Random`` reveals its seed, so use a keyed hash, which does not reveal the entropy.
        return Random(hashlib.blake2b(name.encode(), key=state.entropy).digest())

    def seed_for(self, call: CallContext) -> bytes:
        """Return the seed for one stage of a call: the leader's entropy, followed by a unique name for that stage.

        A *stage* is a step such as unpickling the arguments or running the method. Code without a client's session,
        such as a timer, has no sequence number, so it is counted per log entry and object.
        """
        if call.session:  # The method is in the name, since one command may run a constructor and then a method.
            name = f"{call.session}/{call.seq}/{call.method}/{call.stage}"
        else:
            entry = self._marker.entry
            count = self.counts.get((entry, call.object_id), 0) + 1
            self.counts[entry, call.object_id] = count
            name = f"0/{entry}/{count}"
        return self._state.entropy + f"{self._state.next_slot}/{call.object_id}/{name}".encode()

    def hash_number(self, call: CallContext, obj: object) -> int | None:
        """Return the next number for ``runtime.hash_numbers``. Each class has a series in each stage of a call."""
        name = self._marker.entry, call.object_id, call.session, call.stage, type_name(type(obj))
        numbers: Iterator[int] | None = self.counts.get(name)
        if numbers is None:
            numbers = self.counts[name] = series("/".join(map(str, (self._state.next_slot, *name))))
        return next(numbers)
