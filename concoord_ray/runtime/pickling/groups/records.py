"""The picklers' view of the state machine's groups and objects, which ``tables.groups`` defines."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Protocol

from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.pickling.user_code.user_code import Code, Library


class RecordView(Protocol):
    """One replicated object. ``instance`` is None while its group's data are not loaded."""

    info: ObjectInfo
    code: Code
    instance: Any
    #: The results that its calls have put into caches of ``functools``.
    caches: dict[Any, Any] | None
    tasks: coroutines.Tasks | None


class UnloadedView(Protocol):
    """A group's data, while they are still pickled."""

    @property
    def data(self) -> ChunkedBytes:
        """The pickles. Empty if they are missing."""

    @property
    def gap(self) -> str:
        """Why some values were dropped from the data. Empty if they are complete."""


class FrozenView(Protocol):
    """The changes made on loading a quarantined group that was copied from another state."""

    #: The current id for each object id in its data.
    new_ids: dict[int, int]
    #: How far the current clocks are ahead of those in its data.
    shift_ns: int | None


class GroupView(Protocol):
    """The objects that are pickled together."""

    #: The code of the objects, and of the values that they were given.
    codes: tuple[Code, ...]

    @property
    def objects(self) -> Mapping[int, RecordView]:
        """The objects, by id."""

    @property
    def first_id(self) -> int:
        """The id of the object to blame if user code crashes or hangs."""

    @property
    def unloaded(self) -> UnloadedView | None:
        """The pickled data. None once they are loaded."""

    @property
    def frozen(self) -> FrozenView | None:
        """None unless the group is quarantined as a whole."""

    def install(
        self, instances: dict[int, Any], targets: list[Any], caches: dict[int, Any], tasks: dict[int, coroutines.Tasks]
    ) -> None:
        """Store unpickled data, by object id, in the records."""

    def set_codes(self, codes: Iterable[Code], library: Library) -> None:
        """Replace ``codes``."""
