"""A register with compare-and-set, built on the put-if-absent of Ray's GCS.

A register is a sequence of numbered values, and only the last value is valid. A change puts a value under the next
number, unless that number is taken, and then deletes the older values. The last value is never deleted, so numbers only
grow, and a change that was based on an outdated value fails.
"""

from __future__ import annotations

from typing import NamedTuple

from concoord_ray.on_ray.ray_private.key_value_store import records


class Register(NamedTuple):
    """The register whose values have the keys ``<prefix>:<name>:<number>``. Its methods block until the GCS answers."""

    prefix: str
    name: str

    def read(self) -> tuple[int, bytes | None]:
        """Return the number of the last value, and that value; 0 and None if the register was never set."""
        while number := max(self._numbers(), default=0):
            value = records().get(self._key(number))
            if value is not None:  # Otherwise a later value has replaced it since the listing.
                return number, value
        return 0, None

    def compare_and_set(self, read_number: int, value: bytes) -> bool:
        """Store a value if the last value still has ``read_number``. Return whether the new value is now the last."""
        number = read_number + 1
        existed = records().put(self._key(number), value, overwrite=False)
        # Ray retries a put whose reply was lost, and the retry then finds our own value.
        if existed and records().get(self._key(number)) != value:
            return False
        numbers = self._numbers()
        last = max(numbers, default=0)
        for older in numbers:
            if older < last:
                records().delete(self._key(older))
        # A put also succeeds under a number that a later change has deleted. A higher number exists then.
        return last == number

    def _numbers(self) -> list[int]:
        return [int(key.split(":")[2]) for key in records().keys(f"{self.prefix}:{self.name}:")]

    def _key(self, number: int) -> str:
        return f"{self.prefix}:{self.name}:{number}"


def register_names(prefix: str) -> set[str]:
    """Return the names of all registers with this prefix that have been set."""
    return {key.split(":")[1] for key in records().keys(f"{prefix}:")}
