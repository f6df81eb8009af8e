"""The objects that a job or a process has made for itself are deleted at its end, and never sooner.

The second state machine is restored from a snapshot before every slot.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Counter, Lock
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    CloseSession,
    Command,
    Ended,
    Entry,
    ExpireSession,
    HandleRef,
    ReferenceChange,
    UpdateReferences,
    encode_message,
)
from tests.executor.state_machine.log import Client, Log, calling, creation, result
from tests.executor.state_machine.restored import AlwaysRestoredLog

JOB, OTHER_JOB, SAME_ID_ELSEWHERE = "blue/01", "blue/02", "green/01"
PROCESS = f"{JOB}/worker"
DIED, WAS_SILENT = NO_SLOT_AFTER, NO_SLOT_AFTER - 1


@pytest.fixture
def log() -> Log:
    return AlwaysRestoredLog()


def decide(log: Log, command: Command) -> None:
    log.decide(Entry(0, 0, (), encode_message(command)))


def create(client: Client, job: str = JOB, **fields: Any) -> int:
    return int(result(client.ask(replace(creation(Counter), creator=Creator(job), **fields))).object_id)


def keep(client: Client, what: ReferenceChange, object_id: int, job: str = JOB) -> None:
    decide(client.log, UpdateReferences(client.session, what, (HandleRef(object_id),), job=job))


def left_after(log: Log, *ended: str) -> list[int]:
    log.open().ask(Ended(ended))
    first, second = ([each for group in machine.objects.groups() for each in group.objects] for machine in log.machines)
    assert first == second
    return sorted(first)


@pytest.mark.parametrize("seen_slot", [DIED, WAS_SILENT])
@pytest.mark.parametrize("what", [ReferenceChange.ADD_IN_TRANSIT, ReferenceChange.PIN])
def test_an_object_that_was_passed_on_ends_with_its_job(log: Log, what: ReferenceChange, seen_slot: int) -> None:
    driver = log.open()
    keep(driver, what, counter := create(driver))
    decide(log, ExpireSession(driver.session, seen_slot))
    assert left_after(log, OTHER_JOB, SAME_ID_ELSEWHERE, PROCESS) == [counter]
    assert left_after(log, JOB) == []
    assert not log.machines[1].state.refcounts.jobs


def test_the_references_of_a_silent_process_go_with_its_job_also_from_a_later_session(log: Log) -> None:
    first, second = log.open(), log.open()
    counter = create(first)
    decide(log, UpdateReferences(second.session, ReferenceChange.TRANSFER, last_session=first.session))
    decide(log, ExpireSession(second.session, WAS_SILENT))
    assert (left_after(log), left_after(log, JOB)) == ([counter], [])


def test_an_object_outlives_its_job_while_anything_else_can_reach_it(log: Log) -> None:
    driver, other, old = log.open(), log.open(), log.open()
    with_other, with_old, in_file, named = (create(driver, name=name) for name in (None, None, None, "hits"))
    keep(other, ReferenceChange.ADD, with_other, OTHER_JOB)
    keep(old, ReferenceChange.ADD_IN_TRANSIT, with_old, "")  # It names no job.
    for each in (with_other, with_old, in_file):
        keep(driver, ReferenceChange.PIN, each)
    keep(driver, ReferenceChange.PIN, in_file, "")
    for client in (driver, old):
        client.send(CloseSession())
    assert left_after(log, JOB) == [with_other, with_old, in_file, named]
    assert left_after(log, OTHER_JOB) == [with_old, in_file, named]


@pytest.mark.parametrize(("ensemble", "left"), [("here", 0), ("recovered", 1)])
def test_no_job_takes_an_object_along_after_a_recovery(log: Log, ensemble: str, left: int) -> None:
    """The lost end of the log may have said that somebody else has a handle."""
    driver = log.open()
    keep(driver, ReferenceChange.PIN, create(driver))
    moved = StateMachine(ensemble)
    moved.restore(log.machines[0].moved_to(ensemble))
    assert len(moved.state.refcounts.end_jobs(JOB.__eq__)) == 1 - left


@pytest.mark.parametrize("end", ["exits", "is killed", "is reported"])
def test_a_name_that_is_not_detached_ends_with_its_process_and_not_with_a_session(log: Log, end: str) -> None:
    paused, guest = log.open(), log.open()
    seen = create(paused, name="seen", ends_with=PROCESS)
    assert create(guest, name="seen", get_if_exists=True, ends_with=f"{JOB}/guest") == seen
    guest.send(CloseSession())
    decide(log, ExpireSession(paused.session, WAS_SILENT))
    woken = log.open()
    decide(log, UpdateReferences(woken.session, ReferenceChange.TRANSFER, last_session=paused.session))
    assert left_after(log, f"{JOB}/guest") == [seen]
    if end == "exits":
        woken.send(CloseSession())
    elif end == "is killed":
        decide(log, ExpireSession(woken.session, DIED))
    assert left_after(log, *[PROCESS] * (end == "is reported")) == []
    assert not log.machines[1].state.non_detached


def test_a_family_that_is_not_detached_ends_with_its_keys_even_if_they_are_held(log: Log) -> None:
    creator, holder = log.open(), log.open()
    family = result(creator.ask(replace(creation(Lock, name="locks"), is_family=True, ends_with=PROCESS))).object_id
    assert result(holder.ask(replace(calling(family, "acquire"), family_keys=((family, "'a'"),))))
    creator.send(CloseSession())
    assert left_after(log) == []


@pytest.mark.parametrize(
    ("job", "is_only_cluster", "is_silent", "is_new"),
    [
        (SAME_ID_ELSEWHERE, True, False, True),
        (SAME_ID_ELSEWHERE, False, True, True),
        (SAME_ID_ELSEWHERE, False, False, False),
        (OTHER_JOB, True, True, False),
        ("", True, True, False),
    ],
)
def test_the_name_of_a_process_in_a_former_cluster_is_free(
    log: Log, job: str, is_only_cluster: bool, is_silent: bool, is_new: bool
) -> None:
    creator = log.open()
    seen = create(creator, name="seen", ends_with=PROCESS)
    if is_silent:
        decide(log, ExpireSession(creator.session, WAS_SILENT))
    again = create(log.open(), job, name="seen", get_if_exists=True, is_only_cluster=is_only_cluster)
    assert (again != seen, left_after(log)) == (is_new, [again])
