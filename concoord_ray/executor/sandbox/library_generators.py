"""Seed the shared random generators of libraries (``runtime.random_generators``), such as that of ``numpy.random``.

Their draws cannot be intercepted, so once their module is imported they are seeded before each piece of user code. This
makes them deterministic across replicas. A generator is identified by its **location**, the name under which it is
found.
"""

from __future__ import annotations

import ctypes
import random
import sys
from collections.abc import Callable, Iterable
from hashlib import shake_128
from typing import Any, NamedTuple

from concoord_ray.executor.sandbox.randomness import Draws
from concoord_ray.executor.sandbox.unused_seeds import TORCH_STATE_BYTES
from concoord_ray.runtime.random_generators import STDLIB_RANDOM, kind_of


class GeneratorOps(NamedTuple):
    """The operations on one type of generator. Each takes the generator as its first argument."""

    get_state: Callable[[Any], Any]
    set_state: Callable[[Any, Any], object]
    seed: Callable[[Any, bytes], object]


def _seed_random_state(generator: Any, seed: bytes) -> None:
    words = sys.modules["numpy"].frombuffer(seed, "<u4")
    try:
        generator.seed(words)
    except TypeError:  # ``numpy.random.set_bit_generator`` has replaced the Mersenne Twister.
        generator.__init__(words)


def _set_random_state(generator: Any, state: dict[str, Any]) -> None:
    try:
        generator.set_state(state)
    except ValueError:  # The state is that of another bit generator.
        generator.__init__(getattr(sys.modules["numpy.random"], state["bit_generator"])(0))
        generator.set_state(state)


def _set_bits(generator: Any, state: dict[str, Any]) -> None:
    generator.bit_generator.state = state


def _seed_bits(generator: Any, seed: bytes) -> None:
    _set_bits(generator, type(generator.bit_generator)(int.from_bytes(seed, "little")).state)


def _seed_torch(generator: Any, seed: bytes) -> None:
    """Seed a PyTorch generator with all of ``seed``, by overwriting its Mersenne Twister state.

    ``manual_seed`` uses only 32 bits, so two of some 65,000 calls would draw the same numbers. The state of the CPU's
    generator is in the format of PyTorch's checkpoints: a header of 24 bytes, and then 624 words of 8 bytes each.
    """
    state = generator.manual_seed(int.from_bytes(seed[:8], "little")).get_state()
    if state.numel() == TORCH_STATE_BYTES:  # With any other layout, ``manual_seed`` has to suffice.
        words = shake_128(seed).digest(624 * 4)
        memory = (ctypes.c_char * TORCH_STATE_BYTES).from_address(state.data_ptr())
        # In units of 4 bytes: skip the header, and fill the low half of each word. The Twister uses only 32 bits.
        memoryview(memory).cast("B").cast("I")[6 : 6 + 2 * 624 : 2] = memoryview(words).cast("I")
        generator.set_state(state)


#: By the names that ``runtime.random_generators.kind_of`` returns.
_OPS_BY_KIND = {
    "random.Random": GeneratorOps(
        get_state=random.Random.getstate,
        set_state=random.Random.setstate,
        seed=lambda generator, seed: generator.seed(int.from_bytes(seed, "little")),
    ),
    "numpy.RandomState": GeneratorOps(
        get_state=lambda generator: generator.get_state(legacy=False),
        set_state=_set_random_state,
        seed=_seed_random_state,
    ),
    "numpy.Generator": GeneratorOps(
        get_state=lambda generator: generator.bit_generator.state, set_state=_set_bits, seed=_seed_bits
    ),
    "torch.Generator": GeneratorOps(
        get_state=lambda generator: generator.get_state(),
        set_state=lambda generator, state: generator.set_state(state),
        seed=_seed_torch,
    ),
}


class LibraryGenerators:
    """The generators to seed before user code runs."""

    def __init__(self) -> None:
        #: Each generator with its ``GeneratorOps``, by location.
        self.by_location: dict[str, tuple[Any, GeneratorOps]] = {}
        #: The generators' states before they were first seeded, by location.
        self._unseeded_states: dict[str, Any] = {}

    def add(self, generators: Iterable[tuple[str, Any]]) -> list[str]:
        """Register (location, generator) pairs, and return the locations that are new."""
        new_locations = []
        for location, generator in generators:
            # The generator of ``random`` needs no seeding, since ``randomness`` redirects its functions.
            if location != STDLIB_RANDOM and location not in self.by_location:
                self.by_location[location] = generator, _OPS_BY_KIND[kind_of(generator)]
                new_locations.append(location)
        return new_locations

    def seed(self, draws: Draws, locations: Iterable[str]) -> None:
        """Seed the generators at these locations, each with a distinct value derived from ``draws``."""
        for location in locations:
            generator, ops = self.by_location[location]
            if location not in self._unseeded_states:
                self._unseeded_states[location] = ops.get_state(generator)
            ops.seed(generator, draws.derive(f"/generator/{location}"))

    def restore_unseeded(self) -> None:
        """Restore the states that the generators had before they were first seeded."""
        states = self._unseeded_states
        self._unseeded_states = {}
        self.set_states(states)

    def get_states(self) -> dict[str, Any]:
        """Return the states of all generators, by location."""
        return {location: ops.get_state(generator) for location, (generator, ops) in self.by_location.items()}

    def set_states(self, states: dict[str, Any]) -> None:
        """Restore states that ``get_states`` has returned."""
        for location, state in states.items():
            generator, ops = self.by_location[location]
            ops.set_state(generator, state)
