"""Entropy and random generators, as replicated code sees them.

All that a call draws follows from its seed (``Effects.seed``). Each use of the seed goes through SHAKE-256 with a label
of its own. So one value tells nothing about another, even to somebody who works out the state of a Mersenne Twister,
and a library that draws on one replica only, to fill a cache, shifts nobody else's entropy.

``os.urandom`` serves ``secrets``, ``uuid4`` and every NumPy generator that is created without a seed. It and the
functions of ``random`` cost nothing until they are called. The other shared generators (``pickling.random_generators``)
cannot tell us that they are about to draw, so they are seeded before each piece of user code, once their module is
imported.
"""

from __future__ import annotations

import ctypes
import os
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property
from hashlib import shake_128, shake_256
from typing import Any, NamedTuple

from concoord_ray.executor.sandbox_scope import Inside, calling_code, sandboxed_call
from concoord_ray.executor.stdlib_patches import Assignment, Patch
from concoord_ray.runtime.context import CallContext

_SEED_BYTES = 32
_TORCH_STATE_BYTES = 5056
#: The generator behind the functions of ``random``, and the class in C that has its state.
_GLOBAL: Any = random.seed.__self__  # type: ignore[attr-defined]
_TWISTER: Any = random.Random.__base__
_seed_twister = _TWISTER.seed


class Draws:
    """The random values of one piece of user code."""

    def __init__(self, seed: bytes) -> None:
        """If ``seed`` is empty, the values are really random."""
        self._seed = seed
        self._counts: Counter[str] | None = None

    def derive(self, label: str, size: int = _SEED_BYTES) -> bytes:
        """Return ``size`` bytes that depend only on the seed and on ``label``."""
        if not self._seed:
            thread = Inside.thread
            Inside.thread = 0
            try:
                self._seed = os.urandom(_SEED_BYTES)
            finally:
                Inside.thread = thread
        return shake_256(self._seed + label.encode()).digest(size)

    def take(self, package: str, size: int) -> bytes:
        """Return the next ``size`` bytes of a package's entropy."""
        counts = self._counts = self._counts or Counter()
        counts[package] += 1
        return self.derive(f"/entropy/{package}/{counts[package]}", size)

    @cached_property
    def generator(self) -> random.Random:
        """The generator behind the functions of ``random``."""
        return random.Random(int.from_bytes(self.derive("/random"), "little"))


def draws_of(call: CallContext) -> Draws:
    """Return the random values of the user code that a call is running."""
    draws: Draws | None = call.draws
    if draws is None:
        draws = call.draws = Draws(call.effects.seed(call))
    return draws


# Entropy, and the module ``random``.


def _urandom(real: Any, size: int, /) -> Any:
    call, package = calling_code()
    if call is None or not hasattr(size, "__index__") or size < 0:
        return real(size)
    return draws_of(call).take(package, size)


def _meant(generator: Any) -> Any:
    """Return the call's own generator in place of the one behind the functions of ``random``."""
    call = sandboxed_call() if generator is _GLOBAL else None
    return generator if call is None else draws_of(call).generator


def _seed(generator: Any, seed: Any = None, /) -> None:
    if seed is None:
        call, package = calling_code()
        if call is not None:
            seed = int.from_bytes(draws_of(call).take(package, _SEED_BYTES), "little")
    _seed_twister(_meant(generator), seed)


def _on_meant(name: str) -> Callable[..., Any]:
    """Return a method that runs the real method ``name`` on the generator that is ``_meant``."""
    real = getattr(_TWISTER, name)
    return lambda generator, /, *args: real(_meant(generator), *args)


def _on_global(name: str) -> Callable[..., Any]:
    """Return a function for ``Redirect`` that stands for the builtin function ``name`` of ``random``."""
    real = getattr(_TWISTER, name)
    return lambda _, /, *args: real(_meant(_GLOBAL), *args)


#: The builtin functions to redirect, by module and name, each with its replacement.
RANDOM_FUNCTIONS = {
    (os, "urandom"): _urandom,
    **{(random, name): _on_global(name) for name in ("random", "getrandbits")},
}


def redirect_drawing(function: Any) -> Patch:
    """Return the patch by which ``choice`` and the others draw through this redirected function."""
    function.__module__ = "random"  # Where pickle finds the function while it is redirected.
    return Assignment(_GLOBAL, function.__name__, function)


def random_patches() -> Iterator[Patch]:
    """Yield the patches of the class ``random.Random``."""
    yield Assignment(_TWISTER, "seed", _seed)
    for name in ("getstate", "setstate"):
        yield Assignment(_TWISTER, name, _on_meant(name))
    # ``gauss`` draws two numbers at a time, and keeps the second in this attribute.
    spare = property(
        lambda generator: vars(_meant(generator)).get("gauss_next"),
        lambda generator, value: vars(_meant(generator)).update(gauss_next=value),
    )
    yield Assignment(random.Random, "gauss_next", spare)


# The generators that are seeded in advance.


class Seeding(NamedTuple):
    """The functions that handle one type of generator. Each takes the generator first."""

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
    """Seed a generator of PyTorch with all of ``seed``.

    ``manual_seed`` uses only 32 bits, so two of some 65,000 calls would draw the same numbers. The state of the CPU's
    generator is in the format of PyTorch's checkpoints: a header of 24 bytes, and then 624 words of 8 bytes each.
    """
    state = generator.manual_seed(int.from_bytes(seed[:8], "little")).get_state()
    if state.numel() == _TORCH_STATE_BYTES:
        words = shake_128(seed).digest(624 * 4)
        memory = (ctypes.c_char * _TORCH_STATE_BYTES).from_address(state.data_ptr())
        memoryview(memory).cast("B").cast("I")[6 : 6 + 2 * 624 : 2] = memoryview(words).cast("I")
        generator.set_state(state)


#: By the names that ``pickling.random_generators.kind_of`` returns.
SEEDINGS = {
    "random.Random": Seeding(
        random.Random.getstate, random.Random.setstate, lambda each, seed: each.seed(int.from_bytes(seed, "little"))
    ),
    "numpy.RandomState": Seeding(lambda each: each.get_state(legacy=False), _set_random_state, _seed_random_state),
    "numpy.Generator": Seeding(lambda each: each.bit_generator.state, _set_bits, _seed_bits),
    "torch.Generator": Seeding(lambda each: each.get_state(), lambda each, state: each.set_state(state), _seed_torch),
}
