"""Refuse a constructor that seeds a global random generator for the object's later calls.

Each call begins with new seeds, so ``random.seed(1)`` lasts only until its own call ends. A seed is meant for later
calls if the constructor then draws from no global generator. One draw suffices, since a helper such as
``seed_everything`` seeds all of them. The generators' states show both, and are the same on every replica.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from enum import Enum, auto
from typing import Any

from concoord_ray.errors import NotDeterministic
from concoord_ray.runtime.class_members import find_definition, functions_in
from concoord_ray.runtime.random_generators import kind_of, well_known

#: The size of the state of PyTorch's generator, and of the header that has its seed and its position.
TORCH_STATE_BYTES = 5056
_TORCH_HEADER_BYTES = 24
#: A Mersenne Twister is at this position after it was seeded.
_N_WORDS = 624
#: Its first word after it was seeded with an array, as the sandbox does.
_SEEDED_BY_ARRAY = 0x8000_0000
#: A constructor that calls one of these may keep the seeded state, for its methods to set.
_SAVES_STATE = frozenset({"getstate", "get_state", "get_rng_state"})
#: By kind of generator: the function that seeds the global one, and a generator to keep instead.
_ADVICE = {
    "random.Random": ("random.seed", "random.Random(seed)"),
    "numpy.RandomState": ("numpy.random.seed", "numpy.random.RandomState(seed)"),
    "torch.Generator": ("torch.manual_seed", "torch.Generator().manual_seed(seed)"),
}


class _LastUse(Enum):
    """A call's last use of a generator."""

    NOTHING = auto()
    SEEDED = auto()
    DRAWN = auto()


def refuse_unused_seed(cls: type, generator: random.Random | None, seed_state: object) -> None:
    """Raise NotDeterministic if the constructor of ``cls``, which has just run, has left a seed unused.

    ``generator`` is the call's generator behind ``random``, if it has used one, and ``seed_state`` is its state after
    the call's last ``random.seed(value)``.
    """
    uses = {"random.Random": _use_of_random(generator, seed_state)}
    for _, shared in well_known():
        if (kind := kind_of(shared)) in _USE_BY_KIND:
            uses[kind] = _USE_BY_KIND[kind](shared)
    seeded = [kind for kind, use in uses.items() if use is _LastUse.SEEDED]
    if not seeded or _LastUse.DRAWN in uses.values():
        return
    constructors = functions_in(find_definition(cls.__mro__, "__init__")[1])
    if any(_SAVES_STATE.intersection(function.__code__.co_names) for function in constructors):
        return
    function, instead = _ADVICE[seeded[0]]
    raise NotDeterministic(
        f"The constructor of {cls.__name__} calls {function}(), which has no effect on later calls: each call begins "
        f"with a new seed. Write self.generator = {instead}, and draw from that. If this is harmless, decorate the "
        f'class with @concoord.replicated(determinism="warn").'
    )


def _use_of_random(generator: random.Random | None, seed_state: object) -> _LastUse:
    if generator is None:
        return _LastUse.NOTHING
    state = generator.getstate()[1]
    if state == seed_state:
        return _LastUse.SEEDED
    return _LastUse.NOTHING if (state[0], state[-1]) == (_SEEDED_BY_ARRAY, _N_WORDS) else _LastUse.DRAWN


def _use_of_numpy(generator: Any) -> _LastUse:
    state = generator.get_state(legacy=False)["state"]
    if state.get("pos") != _N_WORDS:
        return _LastUse.DRAWN
    words = state["key"]
    if words[0] == _SEEDED_BY_ARRAY:
        return _LastUse.NOTHING
    seeded = type(generator)(int(words[0])).get_state()[1]  # An integer seed becomes the first word.
    return _LastUse.SEEDED if (words == seeded).all() else _LastUse.DRAWN


def _use_of_torch(generator: Any) -> _LastUse:
    state = generator.get_state()
    if state.numel() != TORCH_STATE_BYTES:  # With another layout, the sandbox's own seed looks like the user's.
        return _LastUse.DRAWN
    seeded = sys.modules["torch"].Generator().manual_seed(generator.initial_seed()).get_state()
    if state.equal(seeded):
        return _LastUse.SEEDED
    return _LastUse.NOTHING if state[:_TORCH_HEADER_BYTES].equal(seeded[:_TORCH_HEADER_BYTES]) else _LastUse.DRAWN


_USE_BY_KIND: dict[str, Callable[[Any], _LastUse]] = {
    "numpy.RandomState": _use_of_numpy,
    "torch.Generator": _use_of_torch,
}
