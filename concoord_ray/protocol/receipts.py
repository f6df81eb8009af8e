"""The receipts and ids that a consumer sends back to a ``WorkQueue``, instead of the records of ``deliveries``.

Those records are slow to import, so callers recognize them by the base classes here.
"""

from __future__ import annotations

from typing import Any

#: A dead letter's reason is truncated to this many characters.
REASON_CHARACTERS = 1000


class NamedByReceipt:
    """The base of ``Delivery``."""

    __slots__ = ()
    receipt: str


class NamedById:
    """The base of ``DeadLetter``."""

    __slots__ = ()
    id: int


def receipt_of(value: Any) -> Any:
    """Return the receipt of a delivery, the ids of a collection of dead letters, and any other value unchanged."""
    if type(value) in (list, tuple, set):  # Not a subclass: the placeholder for an ObjectRef is a named tuple.
        return [item.id if isinstance(item, NamedById) else item for item in value]
    return value.receipt if isinstance(value, NamedByReceipt) else value
