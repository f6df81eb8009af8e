"""Tombstones for the grants that a restore in place has revoked, so that a late release frees nobody else's grant.

Anyone may release a lock or a permit, and the restored state knows nothing of the holders that it has displaced. So
their tombstones are stored outside the objects. One lasts until its release arrives, or its scope has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from concoord_ray.protocol.callers import NO_BLOCK, Owner, Scope
from concoord_ray.protocol.commands import ObjectInfo


class RevokedGrants(msgspec.Struct):
    """The former holders of each object, by its address, which outlasts the object of a family's key."""

    holders: dict[int, dict[str, list[Owner]]] = {}

    def add(self, info: ObjectInfo, holder: Owner) -> None:
        """Add a tombstone for one grant."""
        self.holders.setdefault(info.family or info.object_id, {}).setdefault(info.key_text, []).append(holder)

    def of(self, info: ObjectInfo) -> list[Owner]:
        """Return the former holders of an object."""
        return self.holders.get(info.family or info.object_id, {}).get(info.key_text, [])

    def consume(self, info: ObjectInfo, caller: Owner, live: Collection[Owner]) -> bool:
        """Return whether a release is for a revoked grant, and if so remove that grant's tombstone.

        ``live`` are the current holders in the caller's scope. A release that may be for one of them is not late.
        """
        former = self.of(info)
        block = caller.block or NO_BLOCK
        if block.is_named:  # A ``with`` block or a ``Grant`` releases only what it has acquired.
            session = block.session or caller.session
            meant = [each for each in former if (each.session, _block_of(each)) == (session, block.number)]
        elif caller in live:
            return False
        else:
            bare = [each for each in former if each.scope == caller.scope and _block_of(each) is None]
            meant = [each for each in bare if each == caller] or ([] if live else bare)
        if not meant:
            return False
        del former[next(index for index, each in enumerate(former) if each is meant[0])]
        if not former:
            by_key = self.holders[info.family or info.object_id]
            del by_key[info.key_text]
            if not by_key:
                del self.holders[info.family or info.object_id]
        return True

    def prune(self, is_alive: Callable[[Scope], bool]) -> None:
        """Drop the tombstones of the scopes that have ended."""
        before = self.holders
        self.holders = {}
        for object_id, by_key in before.items():
            for key_text, former in by_key.items():
                if remaining := [each for each in former if is_alive(each.scope)]:
                    self.holders.setdefault(object_id, {})[key_text] = remaining


def _block_of(holder: Owner) -> int | None:
    """Return the number of the block that has acquired a grant, or None if a plain call has."""
    return holder.block.number if holder.block is not None and holder.block.is_named else None
