"""The record of a class that is replicated by state, and the rule for which of its calls are copied (Rule R28)."""

from __future__ import annotations

import msgspec

from concoord_ray.protocol.state_copies import LARGE_COPY_BYTES

#: Among ``ByState.methods``, this stands for all.
ALL_METHODS = "*"
#: The code that runs once in the life of an object, or of a version of it.
_ONCE = frozenset({"__init__", "migrate"})


class ByState(msgspec.Struct, array_like=True):
    """Why one version of a class is replicated by state, and after which calls.

    A method that has left different states is always followed by a copy. If it runs again, the other methods are no
    longer trusted either, as long as copies are cheap. So a model that is fitted once costs one copy, and a large one
    costs a copy for each fitting. A class that the decorator suspects begins with all methods, on the same condition.
    """

    class_name: str
    slot: int
    reason: str
    methods: dict[str, None] = {}
    copies_all: bool = False
    #: The size of the last copy.
    size_bytes: int = 0

    def covers(self, method: str) -> bool:
        """Return whether a call of ``method`` is followed by a copy."""
        return self.copies_all or method in self.methods

    def note_copy(self, size_bytes: int, ran: set[str]) -> None:
        """Record a copy that was made because these methods have run."""
        self.size_bytes = size_bytes
        is_suspect = self.copies_all or not (ran - _ONCE).isdisjoint(self.methods)
        self.copies_all = ALL_METHODS in self.methods or (is_suspect and size_bytes <= LARGE_COPY_BYTES)

    def __str__(self) -> str:
        calls = "each call" if self.copies_all else f"each call of {' or '.join(self.methods)}"
        cost = "makes those calls slow" if self.size_bytes > LARGE_COPY_BYTES else "takes a second round trip"
        return (
            f"{self.class_name} is replicated by state, because {self.reason}. After {calls} the log gets a copy of "
            f"the object, of about {self.size_bytes:,} bytes, which {cost}."
        )

    @property
    def is_active(self) -> bool:
        """Whether any call is followed by a copy."""
        return self.copies_all or bool(self.methods)
