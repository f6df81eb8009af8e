"""Output of the commands that show an ensemble, as text and as JSON."""

from __future__ import annotations

import dataclasses
import json
import sys
from argparse import Namespace
from dataclasses import replace
from typing import Any

import pytest

from concoord_ray.api.ensembles.health import EnsembleStatus, MemberStatus
from concoord_ray.cli.inspect import report_as_plain, report_as_text
from concoord_ray.cli.kill_session import ended_as_text
from concoord_ray.cli.output import columns, duration, show
from concoord_ray.cli.ps import lock_table_as_text, object_lines, title_of
from concoord_ray.cli.status import status_as_plain, status_as_text
from concoord_ray.errors import QuorumLost
from concoord_ray.logs import printable
from concoord_ray.protocol.commands import About, MethodFlag, ObjectInfo, Quarantine
from concoord_ray.protocol.executor_results import ExecutorLoad, MethodTime
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.reports import (
    Deadlock,
    Holder,
    ObjectReport,
    ObjectUse,
    SessionUses,
    TimerFailure,
    Uses,
    Waiting,
)


def member(role: str, index: int, **fields: Any) -> MemberStatus:
    known: dict[str, Any] = {
        "incarnation": 7,
        "node_id": "0123456789abcdef",
        "pid": 100 + index,
        "address": Address("192.0.2.1", 4000 + index),
        "alive": True,
        "in_view": True,
    }
    return MemberStatus(role, index, **known | fields)


LEADER = member("replica", 1, applied_slot=1200, is_leader=True)
DEAD: dict[str, Any] = {"alive": False, "pid": None, "node_id": None, "address": None}

STATUS = EnsembleStatus(
    name="default",
    id="e",
    epoch=0,
    leader=LEADER,
    replicas=(
        member("replica", 0, applied_slot=1190),
        LEADER,
        member("replica", 2, applied_slot=3, executing="Board.draw"),
    ),
    acceptors=(member("acceptor", 0), member("acceptor", 1, in_view=False), member("acceptor", 2)),
    registries=(member("registry", 0, **DEAD),),
    gateways=(member("gateway", 81985529216, in_view=False),),
)


def lines_of(status: EnsembleStatus, role: str) -> list[str]:
    """The lines of the members of one role, with single spaces."""
    return [" ".join(line.split()) for line in status_as_text(status).splitlines() if line.startswith(role)]


def test_the_headline_says_who_leads_and_whether_a_majority_votes() -> None:
    assert status_as_text(STATUS).splitlines()[0] == (
        "Ensemble 'default', epoch 0: replica 1 leads, a majority of acceptors votes."
    )


@pytest.mark.parametrize(
    ("n_empty", "voters", "is_lost"), [(2, 3, True), (1, 3, False), (0, 3, False), (3, None, False)]
)
def test_the_headline_advises_a_recovery_only_if_a_majority_has_lost_its_data(
    n_empty: int, voters: int | None, is_lost: bool
) -> None:
    empty = [member("acceptor", index, in_view=False) for index in range(n_empty)]
    silent = [member("acceptor", index, **DEAD) for index in range(n_empty, 3)]
    status = dataclasses.replace(STATUS, leader=None, acceptors=(*empty, *silent), voters=voters)
    headline = status_as_text(status).splitlines()[0]
    assert "NO MAJORITY of acceptors votes, no call is executed." in headline
    assert ("concoord recover" in headline) == is_lost
    assert "recover" not in status_as_text(dataclasses.replace(status, replicas=(member("replica", 0, **DEAD),)))


def test_a_quarantined_object_is_shown_and_the_ensemble_stays_healthy() -> None:
    status = dataclasses.replace(STATUS, quarantined=(Quarantine(3, "board", "Board", "Board.draw", "crashed"),))
    assert status.is_healthy
    assert status_as_text(status).splitlines()[-1] == "Board 'board' is quarantined: Board.draw crashed."
    assert status_as_plain(status)["quarantined"][0]["name"] == "board"


def test_a_failed_snapshot_is_shown_and_the_ensemble_stays_healthy() -> None:
    follower = member("replica", 0, applied_slot=1200, fault="No snapshot because of Jobs, object 3: self.turn")
    leader = dataclasses.replace(LEADER, fault=follower.fault)
    unsaved = dataclasses.replace(STATUS, replicas=(follower, leader), leader=leader)
    assert unsaved.is_healthy
    assert lines_of(unsaved, "replica")[0].startswith("replica 0 follows")
    said = "replica 0, replica 1: No snapshot because of Jobs, object 3: self.turn"
    assert said in status_as_text(unsaved).splitlines()


def test_an_ensemble_stays_healthy_with_a_fault_of_a_dead_replica() -> None:
    away = dataclasses.replace(STATUS, replicas=(member("replica", 0, fault="no disk", **DEAD), LEADER))
    assert away.is_healthy


def test_each_member_has_a_line_with_its_state() -> None:
    assert lines_of(STATUS, "replica") == [
        "replica 0 follows 01234567 100 192.0.2.1:4000 1190",
        "replica 1 leads 01234567 101 192.0.2.1:4001 1200",
        "replica 2 is busy 01234567 102 192.0.2.1:4002 3",
        "replica 2: executing for long: Board.draw",
    ]
    assert lines_of(STATUS, "acceptor")[1::2] == [
        "acceptor 1 does not vote 01234567 101 192.0.2.1:4001",
        "acceptor 1: started without data, and does not vote before a view change",
    ]
    assert lines_of(STATUS, "registry") == ["registry 0 does not answer"]
    assert lines_of(STATUS, "gateway")[0].startswith("gateway serves 01234567")


def test_the_status_says_how_many_nodes_may_fail() -> None:
    status = dataclasses.replace(STATUS, tolerates_node_failures=1, warnings=("a resize is in progress.",))
    assert "Node failures tolerated: 1.\nWarning: a resize is in progress." in status_as_text(status)
    assert (STATUS.is_ready, status.is_ready) == (True, False)


def test_the_status_names_nodes_that_cannot_scale_down_and_is_still_ready() -> None:
    status = dataclasses.replace(STATUS, nodes_kept_alive=("a",), notes=("members keep node a from scaling down.",))
    assert "Note: members keep node a from scaling down." in status_as_text(status).splitlines()
    plain = status_as_plain(status)
    assert (plain["is_ready"], plain["stays_on_head"], plain["nodes_kept_alive"]) == (True, False, ("a",))


def test_the_status_names_the_busiest_objects_and_callers() -> None:
    load = ExecutorLoad(28.0, 0.9, (MethodTime("Map.set", 0.8, 0.0),), (("the map", 0.8),), (("flood.py", 0.75),))
    lines = status_as_text(dataclasses.replace(STATUS, load=load)).splitlines()
    assert {"   80% object: the map", "   75% caller: flood.py"} <= set(lines)


def test_the_columns_are_aligned() -> None:
    lines = [line for line in status_as_text(STATUS).splitlines()[1:] if ":" not in line.partition("  ")[0]]
    at = lines[0].index("NODE")
    assert {line[at - 2 : at] for line in lines} <= {"  ", ""}


def test_json_has_every_field_by_its_name() -> None:
    told = json.loads(json.dumps(status_as_plain(STATUS)))
    said = {"has_quorum", "is_ready", "problem", "faults"}
    assert set(told) == {field.name for field in dataclasses.fields(EnsembleStatus)} | said
    assert set(told["leader"]) == {field.name for field in dataclasses.fields(MemberStatus)} | {"state"}
    assert told["leader"]["address"] == "192.0.2.1:4001"
    assert told["registries"][0]["address"] is None
    assert [replica["applied_slot"] for replica in told["replicas"]] == [1190, 1200, 3]


# ``concoord ps``, ``inspect`` and ``kill-session``.


HOLDER = Holder("pid 4711 on node-3", 4, "1", 200.0, token=17, name="nightly build", task="build")
HOLDER = replace(HOLDER, file="/srv/jobs.py", line=12, function="save")
WAITING = Waiting("feed.py, pid 4712 on node-3", 9, "2/7", 3.0, method="get")
HELD = (
    "  nightly build (task build)  held 3 min 20 s  token 17  jobs.py:12 in save  "
    "session 4: pid 4711 on node-3, thread 1"
)


def use(**fields: Any) -> ObjectUse:
    known: dict[str, Any] = {"n_holders": 1, "n_waiting": 10_000, "holders": (HOLDER,), "waiting": (WAITING,)}
    return ObjectUse(1, "ledger", "Lock", **known | fields)


def test_each_object_has_a_block_with_its_holders_and_waiters() -> None:
    assert lock_table_as_text(Uses(120, 14, 10_000, 3, (use(),))).splitlines() == [
        "Objects in use: 3 of 120. Waiting calls: 10,000.",
        "",
        "ledger (Lock): held, 10,000 waiting",
        HELD,
        (
            "  feed.py                     waits 3.0 s      in get()                      session 9: "
            "pid 4712 on node-3, thread 2, task 7"
        ),
        "  ... and 9,999 more wait",
        "",
        "... and 2 more in use",
    ]


def test_deadlocks_come_first_and_only_a_certain_one_is_called_so() -> None:
    cycle = (use(n_waiting=1, waiting=(replace(WAITING, actor="ann"),)),)
    deadlocks = Deadlock(cycle), Deadlock(cycle, "one of the calls has a timeout")
    lines = [" ".join(line.split()) for line in lock_table_as_text(Uses(1, 2, 1, 1, cycle, deadlocks)).splitlines()]
    assert lines[2].startswith("DEADLOCK: ")
    assert lines[3:7] == [
        "actor ann waits for ledger (Lock) session 9: pid 4712 on node-3, thread 2, task 7",
        "nightly build (task build) holds it jobs.py:12 in save session 4: pid 4711 on node-3, thread 1",
        "",
        "Possible deadlock, but one of the calls has a timeout.",
    ]
    assert "DEADLOCK" in report_as_text(replace(report(), deadlocks=deadlocks))


def test_a_ray_task_is_shown_by_the_beginning_of_its_id() -> None:
    (line,) = object_lines(
        [use(waiting=(replace(WAITING, owner="2@0123456789abcdef0123.0"),), n_holders=0, holders=())]
    )[2:3]
    assert line.endswith("thread 2, Ray task 0123456789abcdef")


def test_objects_without_a_name_are_shown_with_their_ids() -> None:
    assert title_of(ObjectUse(3, None, "Lock")) == "object 3, without a name (Lock)"
    assert title_of(ObjectUse(3, None, "")) == "what a deleted object had (id 3)"


def test_control_characters_in_names_are_escaped() -> None:
    named = ObjectUse(1, "a\x1b[2J\nb\u202e", "Lock")
    assert title_of(named) == r"a\x1b[2J\nb\u202e (Lock)"
    assert printable("naïve 名") == "naïve 名"


def test_columns_align_wide_characters_and_omit_empty_columns() -> None:
    assert columns([("名", "", "x"), ("abc", "", "y")]) == ["名   x", "abc  y"]
    assert columns([]) == []


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0.0 s"),
        (9.94, "9.9 s"),
        (12.4, "12 s"),
        (59.7, "1 min"),
        (200, "3 min 20 s"),
        (7200, "2 h"),
        (7205, "2 h"),
        (187_200, "2 d 4 h"),
    ],
)
def test_durations_have_two_units_at_most(seconds: float, text: str) -> None:
    assert duration(seconds) == text


def report(**about: Any) -> ObjectReport:
    methods = {"acquire": int(MethodFlag.PARKS), "locked": int(MethodFlag.READONLY), "release": 0}
    info = ObjectInfo(1, "ledger", "Ledger", methods, about=About(b"\x01", **about))
    return ObjectReport(info, "books.Ledger", "<Ledger\n of 3>", 312, use(n_waiting=0, waiting=()))


def test_a_report_as_text_has_the_holders_and_the_class() -> None:
    assert report_as_text(report(place="/srv/books.py:12")).splitlines() == [
        "ledger (Lock): held",
        HELD,
        "",
        "class    books.Ledger",
        "source   /srv/books.py:12",
        "version  1 (01)",
        "methods  acquire (may wait), locked (only reads), release",
        "size     312 bytes",
        r"repr     <Ledger\n of 3>",
    ]


def test_a_report_has_the_last_traceback_of_a_timer() -> None:
    failed = dataclasses.replace(report(), timer_failure=TimerFailure(2, 0.0, "  in _tick\nKeyError: \x1b\n"))
    heading, *traceback = report_as_text(failed).splitlines()[-3:]
    assert heading.startswith("Exceptions in the background: 2.")
    assert traceback == ["  in _tick", r"KeyError: \x1b"]
    assert report_as_plain(failed)["timer_failure"]["count"] == 2


def test_a_report_as_json_has_the_class_methods_and_holders() -> None:
    plain = report_as_plain(report())
    assert (plain["class"], plain["source"], plain["version"]) == ("books.Ledger", None, "01")
    assert plain["methods"] == {"acquire": "may wait", "locked": "only reads", "release": ""}
    assert plain["holders"][0]["token"] == 17


def test_a_killed_session_is_shown_with_what_it_held() -> None:
    ended = SessionUses(4, "pid 4711 on node-3", 2, 1, (use(n_waiting=2, waiting=()),))
    assert ended_as_text(ended).splitlines() == [
        "Session 4 (pid 4711 on node-3) is ended. It held:",
        "  ledger (Lock)  for 3 min 20 s  token 17  jobs.py:12 in save",
        "Waiting calls that ended with SessionExpired: 2.",
    ]
    idle = SessionUses(4, "pid 4711 on node-3", 0, 0, ())
    assert ended_as_text(idle) == "Session 4 (pid 4711 on node-3) is ended. It held nothing."


@pytest.mark.parametrize("as_json", [True, False])
def test_watching_shows_errors_and_goes_on(capsys: pytest.CaptureFixture[str], as_json: bool) -> None:
    looks = iter((["before"], QuorumLost("no leader"), ["after"], KeyboardInterrupt()))

    def look() -> list[str]:
        found = next(looks)
        if isinstance(found, BaseException):
            raise found
        return found

    options = Namespace(json=as_json, watch=True, interval=0.0, results=sys.stdout)
    with pytest.raises(KeyboardInterrupt):
        show(options, look, "".join)
    said = capsys.readouterr()
    if as_json:
        assert (said.out, said.err) == ('["before"]\n["after"]\n', "no leader\n")
    else:
        assert "no leader\n\nAs it was before:\n\nbefore\n" in said.out
        assert said.out.endswith("\n\nafter\n\n")
