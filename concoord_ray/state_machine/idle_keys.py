"""Delete the objects of a family with ``idle_ttl`` that nobody has called for that long.

A read does not enter the log, and a new leader knows nothing of the last one's reads. So the log gives leave to read.
Time is divided into **rounds**, each an eighth of ``idle_ttl`` or longer, and the state has the round of each object's
last call in the log. A read stays outside the log only in that round. Later the client sends it through the log.

No object goes early. Say that a read has found round r. Round r + 1 was not decided when that read arrived. A round
begins only in a batch whose leader had executed the beginning of the last one, so round r + 2 began after the read. The
object goes eight rounds after that. It goes between two slots, so each call finds either this object or the next.
"""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.runtime.context import Waiter
from concoord_ray.runtime.guards import has_run
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.lifecycle import Lifecycle
from concoord_ray.state_machine.tables.family_records import Rounds
from concoord_ray.state_machine.tables.garbage_collection import find_unreached
from concoord_ray.state_machine.tables.groups import object_id_of

_ROUNDS_PER_TTL = 8
#: An object is idle this many rounds after that of its last call.
_IDLE_ROUNDS = _ROUNDS_PER_TTL + 2
#: Each round costs a slot.
_SHORTEST_ROUND_S = 0.01
#: Calls wait while objects are deleted, so the rest is left to the next slots.
_DELETIONS_PER_SLOT = 1000


class IdleKeys:
    """Notes the calls of keys, begins rounds, and deletes idle objects."""

    def __init__(self, calls: Calls, lifecycle: Lifecycle, config: Config) -> None:
        self._calls = calls
        self._lifecycle = lifecycle
        self._config = config

    def may_read(self, key: FamilyKey) -> bool:
        """Return whether a key has an object that may be read outside the log."""
        state = self._calls.state
        record = state.keyed_objects.find(key)
        rounds = state.rounds.get(key[0])
        return record is not None and (rounds is None or rounds.called.get(record.info.object_id) == rounds.number)

    def end_slot(self, touched: dict[int, None], applied_below: int) -> None:
        """Note a call of each key in ``touched``. Then go on with the families among them, whose alarms have rung."""
        state = self._calls.state
        for info in filter(None, map(state.objects.info, touched)):
            if info.key_text and (rounds := state.rounds.get(info.family) or self._begin(info.family)):
                rounds.called[info.object_id] = rounds.number
        for family_id in filter(state.rounds.__contains__, touched):
            if (
                state.keyed_objects.blueprint(family_id) is not None
            ):  # Else the family is frozen, and its thaw touches it.
                self._go_on(family_id, state.rounds[family_id], applied_below)

    def _begin(self, family_id: int) -> Rounds | None:
        state = self._calls.state
        blueprint = state.keyed_objects.blueprint(family_id)
        if blueprint is None or blueprint.idle_ttl_s is None:
            return None
        length_ns = int(max(blueprint.idle_ttl_s / _ROUNDS_PER_TTL, _SHORTEST_ROUND_S) * 1e9) + 1
        rounds = state.rounds[family_id] = Rounds(length_ns, state.time_ns + length_ns, state.next_slot)
        self._calls.touch_later(family_id, length_ns)
        return rounds

    def _go_on(self, family_id: int, rounds: Rounds, applied_below: int) -> None:
        state = self._calls.state
        if state.time_ns >= rounds.end_ns:
            rounds.end_ns = state.time_ns + rounds.length_ns
            if applied_below > rounds.first_slot:
                rounds.number = rounds.number + 1
                rounds.first_slot = state.next_slot
                self._find_idle(rounds)
        some = rounds.overdue[:_DELETIONS_PER_SLOT]
        rounds.overdue = rounds.overdue[_DELETIONS_PER_SLOT:]
        self._lifecycle.expire([each for each in some if self._is_idle(each)])
        if rounds.called:
            self._calls.touch_later(family_id, 1 if rounds.overdue else rounds.end_ns - state.time_ns)
        else:
            del state.rounds[family_id]

    def _find_idle(self, rounds: Rounds) -> None:
        """Look at the objects that have just become idle, and once in every ``idle_ttl`` at those that had to stay.

        An object that shares its group stays while another refers to it. Only a search of the group can tell.
        """
        objects = self._calls.state.objects
        last = rounds.number - _IDLE_ROUNDS
        rounds.called = dict(rounds.called)  # Only a copy gives spare memory back.
        due = [each for each, at in rounds.called.items() if at <= last and not (last - at) % _ROUNDS_PER_TTL]
        in_use = self._in_use() if due else set()
        groups = {each: objects[each].group for each in due if each not in in_use}
        rounds.overdue += (each for each, group in groups.items() if len(group.objects) == 1)
        shared = (group for each, group in groups.items() if len(group.objects) > 1 and self._is_idle(each))
        for group in dict.fromkeys(shared):
            context = self._calls.own_context()
            unreached = find_unreached(objects, context, group, lambda it: it in in_use or not self._is_idle(it))
            self._lifecycle.expire(unreached)

    def _in_use(self) -> set[int]:
        """Return the objects with a holder, a waiting call or a timer, and the keys that a guarded call will need."""
        state = self._calls.state
        found = set()
        state.keys.expire(state.time_ns, self._config.idempotency_ttl_s)
        for target in state.inbound.all():
            found.add(object_id_of(target))
            if type(target) is Waiter:
                needed = () if has_run(target) else map(state.keyed_objects.find, target.note.call.family_keys)
                found.update((target.primitive.object_id, *(each.info.object_id for each in needed if each)))
        return found

    def _is_idle(self, object_id: int) -> bool:
        """Return whether an object has had no call for long enough, and has no quarantine and no idempotency key."""
        state = self._calls.state
        record = state.objects.find_usable(object_id)
        rounds = None if record is None else state.rounds.get(record.info.family)
        if rounds is None or state.keys.has_any(object_id):
            return False
        return rounds.number - rounds.called.get(object_id, rounds.number) >= _IDLE_ROUNDS
