"""Deterministic entropy and random generators, as replicated code sees them.

All random values of a call derive from its seed (``Effects.seed``), which is the same on every replica. Each use of the
seed goes through SHAKE-256 with a distinct label (domain separation). So no value reveals another, even if the state of
a Mersenne Twister is recovered, and a library that draws on one replica only, to fill a cache, affects no other stream.

``os.urandom`` serves ``secrets``, ``uuid4`` and every NumPy generator that is created without a seed. It and the
functions of ``random`` cost nothing until they are called. ``library_generators`` seeds the other shared generators.
"""

from __future__ import annotations

import os
import random
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from hashlib import shake_256
from typing import Any

from concoord_ray.executor.sandbox.sandbox_scope import calling_code
from concoord_ray.executor.sandbox.unused_seeds import refuse_unused_seed
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch
from concoord_ray.runtime.context import CallContext, Inside, sandboxed_call

_SEED_BYTES = 32
#: The time of a UUID of version 1 counts steps of 100 ns from 1582, and this many of them are before 1970.
_UUID_STEPS_TO_1970 = 0x01B21DD213814000
#: This bit marks the node of such a UUID as random, and not the address of a network card (RFC 9562, section 6.10).
_RANDOM_NODE = 1 << 40
#: The global generator behind the functions of ``random``, and the C class that holds its state.
_GLOBAL: Any = random.seed.__self__  # type: ignore[attr-defined]
_TWISTER: Any = random.Random.__base__
_seed_twister = _TWISTER.seed


class Draws:
    """The random values of one piece of user code."""

    #: The state of ``generator`` after the code's last ``random.seed(value)``.
    seed_state: object = None

    def __init__(self, seed: bytes) -> None:
        """If ``seed`` is empty, the values are really random."""
        self._seed = seed
        #: How often each package has drawn entropy. Most calls draw none, so the counter is created on first use.
        self._counts: Counter[str] | None = None
        self._n_uuids = 0

    def derive(self, label: str, size: int = _SEED_BYTES) -> bytes:
        """Return ``size`` bytes that depend only on the seed and on ``label``."""
        if not self._seed:
            # Leave the sandbox for a moment, or the patched ``os.urandom`` would recurse into this method.
            thread = Inside.thread
            Inside.thread = 0
            try:
                self._seed = os.urandom(_SEED_BYTES)
            finally:
                Inside.thread = thread
        return shake_256(self._seed + label.encode()).digest(size)

    def take(self, package: str, size: int) -> bytes:
        """Return the next ``size`` bytes of a package's entropy."""
        if self._counts is None:
            self._counts = Counter()
        self._counts[package] += 1
        return self.derive(f"/entropy/{package}/{self._counts[package]}", size)

    def next_uuid1(self) -> uuid.UUID:
        """Return a version 1 UUID with a random node, and the call's time plus a counter that keeps it increasing."""
        self._n_uuids += 1
        steps = time.time_ns() // 100 + _UUID_STEPS_TO_1970 + self._n_uuids
        time_fields = (steps & 0xFFFF_FFFF) << 32 | (steps >> 32 & 0xFFFF) << 16 | steps >> 48
        sequence_and_node = int.from_bytes(self.derive("/uuid1", 8), "big") | _RANDOM_NODE
        return uuid.UUID(int=time_fields << 64 | sequence_and_node, version=1)

    @cached_property
    def generator(self) -> random.Random:
        """The generator behind the functions of ``random``."""
        return random.Random(int.from_bytes(self.derive("/random"), "little"))

    def check_seeds(self, cls: type) -> None:
        """After the constructor of ``cls``, raise NotDeterministic if it has left a seed unused."""
        refuse_unused_seed(cls, vars(self).get("generator"), self.seed_state)


def draws_of(call: CallContext) -> Draws:
    """Return the random values of the user code that a call is running."""
    draws: Draws | None = call.draws
    if draws is None:
        draws = call.draws = Draws(call.effects.seed(call))
    return draws


def _urandom(real: Any, size: int, /) -> Any:
    call, package = calling_code()
    if call is None or not hasattr(size, "__index__") or size < 0:  # The real function raises for a bad size.
        return real(size)
    return draws_of(call).take(package, size)


def _generate_uuid1(real: Callable[[], Any] | None) -> Any:
    """Replace the system's generator behind ``uuid.uuid1``. It returns the bytes, and how safely they were made."""
    call = sandboxed_call()
    if call is not None:
        return draws_of(call).next_uuid1().bytes, None
    if real is None:  # Python was built without the system's generator.
        return Draws(os.urandom(_SEED_BYTES)).next_uuid1().bytes, None
    return real()


def _call_generator(generator: Any) -> Any:
    """Substitute the running call's private generator for the global one of ``random``. Return any other unchanged."""
    call = sandboxed_call() if generator is _GLOBAL else None
    return generator if call is None else draws_of(call).generator


def _seed(generator: Any, seed: Any = None, /) -> None:
    """Replace ``Random.seed``, which would ask the operating system in C if it is given no seed."""
    is_given = seed is not None
    if not is_given:
        call, package = calling_code()
        if call is not None:
            seed = int.from_bytes(draws_of(call).take(package, _SEED_BYTES), "little")
    _seed_twister(_call_generator(generator), seed)
    if is_given and generator is _GLOBAL and (call := sandboxed_call()) is not None:
        draws_of(call).seed_state = _TWISTER.getstate(generator)


def _method_on_call_generator(name: str) -> Callable[..., Any]:
    """Return a method that runs the real method ``name`` on the ``_call_generator``."""
    real = getattr(_TWISTER, name)
    return lambda generator, /, *args: real(_call_generator(generator), *args)


def _function_on_call_generator(name: str) -> Callable[..., Any]:
    """Return a function for ``Redirect`` that stands for the builtin function ``name`` of ``random``."""
    real = getattr(_TWISTER, name)

    def draw(_: Any, /, *args: Any) -> Any:
        call = sandboxed_call()
        generator = _GLOBAL if call is None else (call.draws or draws_of(call)).generator
        return real(generator, *args) if args else real(generator)  # Unpacking is slow.

    return draw


#: The builtin functions to redirect, by module and name, each with its replacement.
RANDOM_FUNCTIONS = {
    (os, "urandom"): _urandom,
    **{(random, name): _function_on_call_generator(name) for name in ("random", "getrandbits")},
}


def redirect_drawing(function: Any) -> Patch:
    """Return the patch that makes ``random.choice`` and similar functions draw through this redirected function."""
    function.__module__ = "random"  # Where pickle finds the function while it is redirected.
    return Assignment(_GLOBAL, function.__name__, function)


def random_patches() -> Iterator[Patch]:
    """Yield the patches that derive ``uuid.uuid1``, and a ``random.Random`` without a seed, from the call's seed.

    They also redirect the state of ``random``'s global generator to a generator that is private to the running call.
    """
    yield Assignment(uuid, "_generate_time_safe", partial(_generate_uuid1, vars(uuid).get("_generate_time_safe")))
    yield Assignment(_TWISTER, "seed", _seed)  # ``_TWISTER`` is the C base class of ``random.Random``.
    for name in ("getstate", "setstate"):
        yield Assignment(_TWISTER, name, _method_on_call_generator(name))
    # ``gauss`` draws two numbers at a time, and keeps the second in this attribute. That must not leak to another call.
    spare = property(
        lambda generator: vars(_call_generator(generator)).get("gauss_next"),
        lambda generator, value: vars(_call_generator(generator)).update(gauss_next=value),
    )
    yield Assignment(random.Random, "gauss_next", spare)
