"""Idempotency keys: the replies to executed calls, by object and by a key that the caller has chosen.

A session deduplicates retries within one process. A key does the same across processes, as for a retried Ray task.

Invariants:

- A key is removed only when it expires, or its object is deleted. When the table is full, new keys are refused.
- Which keys exist depends only on the log. A key expires by ensemble time, so it does not matter when ``expire`` runs.
- Results are pickles, whose sizes differ between replicas. So the byte limit only evicts results, and never decides
  whether a call is executed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from concoord_ray.protocol.commands import CallKey, Outcome
from concoord_ray.runtime.references import mentions_objects

#: A result up to this size, such as a number or an id, stays as long as its key, and does not count towards the limit.
SMALL_RESULT_BYTES = 64


class UsedKey(msgspec.Struct, array_like=True, eq=False, gc=False):
    """The key of an executed call, and that call's reply."""

    object_id: int
    key: str
    method: str
    #: ``CallKey.fingerprint`` of the call.
    fingerprint: bytes
    #: The ensemble time of the call.
    used_at_ns: int
    outcome: Outcome
    #: None if the result was too large, or was evicted for newer results.
    payload: bytes | None


class KeyTable:
    """The idempotency keys of all objects."""

    def __init__(self, keys: Iterable[UsedKey] = ()) -> None:
        self._by_object: dict[int, dict[str, UsedKey]] = {}
        #: ``_all`` has all keys, and ``_large`` has the result's size for each key with a large result. Both have the
        #: oldest key first.
        self._all: OrderedDict[UsedKey, None] = OrderedDict()
        self._large: OrderedDict[UsedKey, int] = OrderedDict()
        self._large_bytes = 0
        for used in keys:
            self.add(used)

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[UsedKey]:
        return iter(self._all)

    @property
    def last_used_ns(self) -> int:
        """The ensemble time of the newest key's call; 0 if there is none."""
        return next((used.used_at_ns for used in reversed(self._all)), 0)

    def find(self, object_id: int, key: str) -> UsedKey | None:
        """Return the record of a key, None if no call of that object has used the key."""
        keys = self._by_object.get(object_id)
        return None if keys is None else keys.get(key)

    def has_any(self, object_id: int) -> bool:
        """Return whether an object has a key."""
        return object_id in self._by_object

    def add(self, used: UsedKey) -> None:
        """Add a key. It must not be older than any key that the table has."""
        self._by_object.setdefault(used.object_id, {})[used.key] = used
        self._all[used] = None
        if used.payload is not None and len(used.payload) > SMALL_RESULT_BYTES:
            self._large[used] = len(used.payload)
            self._large_bytes += len(used.payload)

    def trim_results(self, limit_bytes: int) -> None:
        """Evict the oldest large results until the remainder fits into ``limit_bytes``. Their keys stay."""
        while self._large_bytes > limit_bytes:
            used, size_bytes = self._large.popitem(last=False)
            used.payload = None
            self._large_bytes -= size_bytes

    def expire(self, now_ns: int, ttl_s: float) -> None:
        """Remove the keys that are at least ``ttl_s`` old."""
        while self._all:
            oldest = next(iter(self._all))
            if now_ns - oldest.used_at_ns < ttl_s * 1e9:
                return
            self._remove(oldest)

    def forget(self, object_ids: Iterable[int]) -> None:
        """Remove all keys of these objects."""
        for object_id in object_ids:
            for used in list(self._by_object.get(object_id, {}).values()):
                self._remove(used)

    def forget_after(self, object_id: int, time_ns: int) -> None:
        """Remove the keys that an object has consumed after this ensemble time."""
        for used in list(self._by_object.get(object_id, {}).values()):
            if used.used_at_ns > time_ns:
                self._remove(used)

    def adopt(self, object_ids: Iterable[int], source: KeyTable) -> None:
        """Replace the keys of these objects by their keys in ``source``, keeping the table in order of age."""
        replaced = set(object_ids)
        keys = [used for used in self if used.object_id not in replaced]
        keys += (used for used in source if used.object_id in replaced)
        self._replace_all(keys)

    def export(self, object_ids: Iterable[int]) -> bytes:
        """Encode the keys of these objects for ``restore``. Large results are left out, as if they were evicted."""
        keys = (used for object_id in object_ids for used in self._by_object.get(object_id, {}).values())
        return msgspec.msgpack.encode([replace(used, payload=None) if used in self._large else used for used in keys])

    def restore(self, exported: bytes, new_ids: Mapping[int, int], shift_ns: int) -> None:
        """Add the exported keys that are missing here, under the objects' new ids, and ``shift_ns`` later."""
        saved = msgspec.msgpack.decode(exported, type=list[UsedKey])
        missing = [
            replace(used, object_id=new_ids[used.object_id], used_at_ns=used.used_at_ns + shift_ns)
            for used in saved
            if used.object_id in new_ids and self.find(new_ids[used.object_id], used.key) is None
        ]
        if missing:
            self._replace_all([*self, *missing])

    def _replace_all(self, keys: list[UsedKey]) -> None:
        self.forget(list(self._by_object))
        for used in sorted(keys, key=attrgetter("used_at_ns")):
            self.add(used)

    def move(self, old_ensemble: str, new_ensemble: str) -> None:
        """Repoint the handles in stored results from a lost ensemble to the new ensemble that was recovered from it.

        This replaces the id's bytes inside the pickles, which is safe only if the length stays the same. Ensemble ids
        all have one length; if these two differ, nothing is changed.
        """
        old = old_ensemble.encode()
        new = new_ensemble.encode()
        if len(old) != len(new):
            return
        for used in self:
            if used.outcome is not Outcome.PLAIN and used.payload and mentions_objects(used.payload):
                used.payload = used.payload.replace(old, new)  # A ``PLAIN`` result is no pickle, and has no handles.

    def _remove(self, used: UsedKey) -> None:
        keys = self._by_object[used.object_id]
        del keys[used.key]
        del self._all[used]
        if not keys:
            del self._by_object[used.object_id]
        self._large_bytes -= self._large.pop(used, 0)


class WaitingKey(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The key of a parked call. The call has had no effect yet, so the key is not consumed."""

    session: int
    seq: int
    object_id: int
    method: str
    key: CallKey


class WaitingKeys:
    """The idempotency keys of all parked calls. Several calls may wait with the same key."""

    def __init__(self, keys: Iterable[WaitingKey] = ()) -> None:
        self._by_call: dict[tuple[int, int], WaitingKey] = {}
        self._by_key: dict[tuple[int, str], dict[WaitingKey, None]] = {}
        for waiting in keys:
            self.add(waiting)

    def __len__(self) -> int:
        """Return the number of different keys."""
        return len(self._by_key)

    def __iter__(self) -> Iterator[WaitingKey]:
        return iter(self._by_call.values())

    def add(self, waiting: WaitingKey) -> None:
        """Add the key of a call that has just been parked."""
        self._by_call[waiting.session, waiting.seq] = waiting
        self._by_key.setdefault((waiting.object_id, waiting.key.text), {})[waiting] = None

    def find(self, object_id: int, key: str) -> list[WaitingKey]:
        """Return the calls of an object that wait with this key, the oldest first."""
        return list(self._by_key.get((object_id, key), ()))

    def pop(self, session: int, seq: int) -> WaitingKey | None:
        """Remove and return the key of a call, or None if the call has none."""
        waiting = self._by_call.pop((session, seq), None)
        if waiting is not None:
            name = waiting.object_id, waiting.key.text
            del self._by_key[name][waiting]
            if not self._by_key[name]:
                del self._by_key[name]
        return waiting
