"""Which objects are copied after their calls, and what differences, sizes, upgrades and restores change in that."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.objects import Counter, Map
from concoord_ray.protocol.applied import Applied, CallRaised, CopyMade, NotesChanged, RepliesHeld, Unrepaired
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Command, Delete, Entry, OpenSession, Resume
from concoord_ray.protocol.commands import encode_message as encode
from concoord_ray.protocol.copy_chain import MAX_COPY_BYTES, SMALL_COPY_BYTES, CopyPlan
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.timer import call_later
from concoord_ray.state_machine.quarantine import CannotExecute
from concoord_ray.state_machine.state_machine import StateMachine
from tests.state_machine.log import SECOND_NS, Handle, calling, creation, describe, result, upgrading
from tests.state_machine.test_families import of_key

LARGE = 2 * SMALL_COPY_BYTES
BOX = "Box, object 1 called 'box'"


class Box:
    def __init__(self, size_bytes: int = 0) -> None:
        self.contents = bytes(size_bytes)
        self.rings = 0

    def resize(self, size_bytes: int) -> int:
        before = len(self.contents)
        self.contents = bytes(size_bytes)
        return before

    def meet(self, _other: Any = None) -> None: ...

    def fail(self) -> None:
        raise KeyError

    def ring(self) -> None:
        self.rings += 1
        call_later(0.01, self.ring)


class OtherBox(Box): ...


class Leader:
    """A state machine that makes its own copies, as a leader's does."""

    def __init__(self, ensemble: str = "here") -> None:
        self.machine = StateMachine(ensemble)
        self.applied = Applied()
        self.notes: list[tuple[str, bool]] = []
        self.time_ns = SECOND_NS
        self._seq = 0
        self.decide(Entry(0, 1, (), encode(OpenSession(SECOND_NS, "a test"))))

    def decide(self, *entries: Entry, **fields: Any) -> tuple[int, ...]:
        """Execute a slot, and obey the records of its faults. Return the objects that it has copied."""
        machine, slot = self.machine, self.machine.next_slot
        batch, before = Batch(self.time_ns, self.time_ns, entries, **fields), machine.snapshot()
        faults: list[FaultRecord] = []
        while True:
            try:
                machine.apply_batch(slot, batch, faults, CopyPlan())
                break
            except CannotExecute as error:
                faults.append(error.fault)
                machine.take_applied()
                machine.restore(before)
            assert len(faults) == len(set(faults)), "a fault record has not avoided its fault"
        self.applied = machine.take_applied()
        for changed in self.applied.events_of(NotesChanged):
            self.notes = [(note.subject, note.is_warning) for note in changed.notes]
        return next((made.copy.objects for made in self.applied.events_of(CopyMade)), ())

    @property
    def held(self) -> tuple[Reply, ...]:
        return tuple(reply for event in self.applied.events_of(RepliesHeld) for reply in event.replies)

    def send(self, *commands: Command) -> tuple[int, ...]:
        first, self._seq = self._seq + 1, self._seq + len(commands)
        return self.decide(*(Entry(1, seq, (), encode(command)) for seq, command in enumerate(commands, first)))

    @property
    def answer(self) -> str:
        return describe((*self.applied.replies, *self.held)[-1])

    def create(self, cls: type, *args: Any, name: str = "box", **fields: Any) -> int:
        self.send(replace(creation(cls, *args, name=name), **fields))
        return int(result((*self.applied.replies, *self.held)[-1]).object_id)

    def differ(self, object_id: int, *, repairs: bool = True) -> tuple[int, ...]:
        fault = FaultRecord((object_id,), "", "", kind=FaultKind.STATE, size_bytes=LARGE)
        return self.decide(differences=(fault,), repairs=(object_id,) * repairs)

    def copies_calls_of(self, object_id: int) -> bool:
        return object_id in self.send(calling(object_id, "meet"))


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_a_small_object_is_switched_by_its_second_difference_until_it_is_upgraded(leader: Leader) -> None:
    box, sibling = leader.create(Box, suspicion="a caller of 0.4.0 has one"), leader.create(Box, name="sibling")
    assert (leader.differ(box), leader.copies_calls_of(box), leader.notes) == ((box,), False, [])
    assert (leader.differ(box), leader.copies_calls_of(box), leader.notes) == ((box,), True, [(BOX, False)])
    assert not leader.copies_calls_of(sibling)
    leader.send(upgrading(box, Box))
    assert leader.copies_calls_of(box), "a worker that starts may repeat its upgrade"
    leader.send(upgrading(box, OtherBox))
    assert (leader.copies_calls_of(box), leader.notes) == (False, [])


def test_a_shipped_object_is_switched_too(leader: Leader) -> None:
    table = leader.create(Map)
    for _ in range(2):
        leader.differ(table)
    assert leader.send(calling(table, "alter_and_get", "key", lambda _: 1)) == (table,)


def test_a_large_object_has_a_warning_while_it_waits_and_for_good_after_its_second_difference(leader: Leader) -> None:
    box, warning = leader.create(Box, LARGE), [(BOX, True)]
    for notes_after_repair in ([], warning):
        for _ in range(2):  # Another leader may log the same difference again.
            assert (leader.differ(box, repairs=False), leader.notes) == ((), warning)
        assert leader.applied.events_of(Unrepaired) == [Unrepaired(((box, LARGE),))]
        assert leader.decide(repairs=(box,)) == (box,)
        assert leader.machine.state.modes.unrepaired == {}
        assert (leader.copies_calls_of(box), leader.notes) == (False, notes_after_repair)
    leader.send(calling(box, "fail"))
    assert leader.applied.events_of(CallRaised) == [], "it may raise on one replica only"
    leader.send(Delete(box))
    assert (leader.notes, leader.machine.state.modes) == ([], {})


def test_a_leader_whose_answers_have_differed_keeps_the_warning_when_it_repairs(leader: Leader) -> None:
    box = leader.create(Box, LARGE)
    leader.differ(box, repairs=False)
    leader.machine.state.checks.other_replies[box] = FaultRecord((box,), "", "", kind=FaultKind.REPLY)
    leader.decide(repairs=(box,))
    assert leader.notes == [(BOX, True)]


@pytest.mark.parametrize(("size_bytes", "has_differed"), [(0, True), (LARGE, False), (LARGE, True)])
def test_a_large_object_that_differs_again_contradicts_nobody(
    leader: Leader, size_bytes: int, has_differed: bool
) -> None:
    box, state = leader.create(Box, size_bytes), leader.machine.state
    if has_differed:
        leader.differ(box)
    state.checks.other_replies[box] = FaultRecord((box,), "", "", kind=FaultKind.REPLY)
    state.checks.note_difference(box, state.next_slot)
    is_contradiction = FaultKind.REPLY in [fault.kind for fault in state.checks.list_differences()]
    assert is_contradiction is not (size_bytes == LARGE and has_differed)


def test_a_switched_object_that_grows_large_gets_a_warning_in_place_of_copies(leader: Leader) -> None:
    box = leader.create(Box)
    for _ in range(2):
        leader.differ(box)
    assert leader.send(calling(box, "resize", 2 * MAX_COPY_BYTES)) == (box,)
    assert (leader.copies_calls_of(box), leader.notes) == (False, [(BOX, True)])


def test_a_counter_that_was_an_argument_causes_no_copies(leader: Leader) -> None:
    box, counter = leader.create(Box, by_state=True), leader.create(Counter, name="counter")
    assert leader.send(calling(box, "meet", Handle(counter))) == (box, counter)
    assert (leader.send(calling(counter, "increment")), leader.held) == ((), ())


@pytest.mark.thorough
def test_the_timers_of_large_objects_share_one_rate_of_copies(leader: Leader) -> None:
    boxes = [leader.create(Box, 1 << 19, name=str(number), by_state=True) for number in range(4)]
    small = leader.create(Box, by_state=True)
    leader.send(*(calling(box, "ring") for box in (*boxes, small)))
    for _ in range(41):
        leader.time_ns += SECOND_NS // 10
        leader.decide()
    rings = [leader.machine.objects[box].instance.rings for box in (*boxes, small)]
    assert rings == [4, 4, 4, 3, 42], "one for the call, one for the first timer, and then a megabyte a second"


@pytest.mark.thorough
def test_the_timers_of_an_object_with_many_small_values_wait_for_longer_than_its_size_asks(leader: Leader) -> None:
    box = leader.create(Box, by_state=True)
    instance = leader.machine.objects[box].instance
    instance.contents = [None] * (1 << 17)  # A byte each, so by their size eight copies a second.
    leader.send(calling(box, "ring"))
    for _ in range(41):
        leader.time_ns += SECOND_NS // 10
        leader.decide()
    assert instance.rings == 3, "one for the call, one for the first timer, and then one in two seconds"


def test_a_call_beyond_the_limit_is_undone_and_the_object_goes_on_from_its_last_answer(leader: Leader) -> None:
    box, counter = leader.create(Box, 7, by_state=True), leader.create(Counter, name="counter")
    leader.send(calling(counter, "increment"), calling(box, "resize", MAX_COPY_BYTES))
    assert "Box.resize leaves a state of 4,194," in leader.answer
    assert result(leader.applied.replies[0]) == 1
    leader.send(Resume(box))
    assert (leader.send(calling(box, "resize", 0)), leader.answer) == ((box,), "value 7")


def test_an_object_beyond_the_limit_is_not_created_or_upgraded_to_be_replicated_by_state(leader: Leader) -> None:
    family = leader.create(Box, MAX_COPY_BYTES, is_family=True)
    leader.send(of_key(family, 1, "meet"))
    for command in (creation(Box, MAX_COPY_BYTES), upgrading(family, Box)):
        leader.send(replace(command, by_state=True))
        assert "allows at most 4,194,304" in leader.answer
        assert (leader.machine.quarantined, leader.machine.state.modes) == ((), {})


def test_the_option_alone_can_be_given_and_taken_back(leader: Leader) -> None:
    family = leader.create(Box, is_family=True)
    leader.send(of_key(family, 1, "meet"))
    leader.create(Box, is_family=True, get_if_exists=True, by_state=True)
    assert all(leader.send(of_key(family, key, "meet")) for key in (1, 2))
    leader.send(upgrading(family, Box))
    assert not any(leader.send(of_key(family, key, "meet")) for key in (1, 3))


@pytest.mark.parametrize("is_family", [False, True])
def test_a_restore_into_another_ensemble_keeps_the_option(leader: Leader, is_family: bool) -> None:
    info = leader.machine.objects[leader.create(Box, by_state=True, is_family=is_family)].info
    other = Leader("there")
    other.create(Counter, name="first")
    other.send(leader.machine.reinstatement(info, "copy", "there"))
    copy = result(other.applied.replies[0]).object_id
    other.send(Resume(copy))
    assert other.send(of_key(copy, 1, "meet") if is_family else calling(copy, "meet"))


@pytest.mark.parametrize("differing", [(1, 1), (1, 2)])
def test_new_keys_inherit_the_switch_of_their_family(leader: Leader, differing: tuple[int, int]) -> None:
    boxes = leader.create(Box, is_family=True)
    for key in differing:
        assert not leader.send(of_key(boxes, key, "meet"))
        info = leader.machine.objects.find(f"box[{key}]")
        assert info is not None
        leader.differ(info.object_id)
    notes = leader.notes
    assert (BOX, False) in notes
    assert leader.send(of_key(boxes, 3, "meet")) == leader.send(of_key(boxes, 3, "meet")) != ()
    assert leader.notes == notes
    leader.send(of_key(boxes, 3, "resize", LARGE))
    assert not leader.send(of_key(boxes, 3, "meet"))
    leader.send(upgrading(boxes, OtherBox))
    assert (leader.send(of_key(boxes, 4, "meet")), leader.notes) == ((), [])
