"""Drain a library's generator into a list, since a call has one result and a generator cannot be pickled.

An infinite generator must fail with an error before the watchdog quarantines its object. Every replica has to stop at
the same item, so the limits are on the items, and not on time or memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import AsyncGeneratorType
from typing import Any

from concoord_ray.errors import ResultTooLarge

MAX_ITEMS = 100_000
#: The limit on the total length of the items that are texts, bytes, plain containers or arrays.
_MAX_LENGTH = 64 << 20


def read_to_end(items: Any, where: str) -> Iterator[Any]:
    """Drain an iterator or an async generator, and return a picklable iterator over its items.

    Raises ResultTooLarge beyond the limits. ``where`` names the method.
    """
    read = []
    length = 0
    for item in _without_waiting(items, where) if type(items) is AsyncGeneratorType else items:
        read.append(item)
        length += len(item) if type(item) in (str, bytes, list, tuple, dict) else _bytes_of_array(item)
        if len(read) > MAX_ITEMS or length > _MAX_LENGTH:
            raise ResultTooLarge(
                f"{where} was stopped after yielding {len(read):,} items, and has run up to there. A call reads a "
                f"generator to its end, for at most {MAX_ITEMS:,} items or {_MAX_LENGTH >> 20} MiB. In a subclass, "
                f"add a method that returns a part of the items, as list(itertools.islice(..., n)) does."
            )
    return iter(read)


def _bytes_of_array(item: Any) -> int:
    return int(item.nbytes) if hasattr(type(item), "__array__") and hasattr(type(item), "nbytes") else 0


def _without_waiting(generator: Any, where: str) -> Iterator[Any]:
    """Drive an async generator synchronously. No other call runs meanwhile, so it may await only ``sleep(0)``."""
    while True:
        step = generator.__anext__()
        try:
            for _ in range(MAX_ITEMS):  # Each ``sleep(0)`` yields None. The bound stops an endless loop of them.
                if step.send(None) is not None:  # It awaits a future.
                    break
        except StopIteration as yielded:  # This is how ``__anext__`` delivers an item.
            yield yielded.value
            continue
        except StopAsyncIteration:
            return
        step.close()
        raise TypeError(
            f"{where} awaits something that is not ready, and has run up to there. A call reads an async generator to "
            f"its end at once, and cannot wait. Call a method that returns the present items instead."
        )
