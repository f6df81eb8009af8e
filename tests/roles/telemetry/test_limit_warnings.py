"""The status and the metrics show that a limit is near, before calls fail."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from concoord_ray.api.ensembles import health
from concoord_ray.client.pending_call import PARKS, PendingCall
from concoord_ray.config import Config
from concoord_ray.objects import Counter, Map, Queue
from concoord_ray.objects.locks import Lock
from concoord_ray.on_ray.cluster.metrics_export import with_limits
from concoord_ray.on_ray.cluster.placement.placement import observed_in
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.commands import CallKey, Delete
from concoord_ray.protocol.net import handshake
from concoord_ray.protocol.net.tls import load_tls_contexts, validities
from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.roles.telemetry.limit_warnings import limit_warnings
from concoord_ray.roles.telemetry.metric_definitions import CERTIFICATE_LIFE, LIMIT_USED, Meter
from tests.executor.state_machine.log import Log, calling
from tests.integration.waiting import until
from tests.support import certificates
from tests.support.members import members

REPORT = MemberReport(Member(Role.REPLICA, 0, 1), handshake.Address("here", 1), "0123456789", 1)


def test_the_state_machine_measures_each_of_its_limits() -> None:
    log, config = Log(), Config()
    client, other = log.open(), log.open()
    lock, table = client.create(Lock), client.create(Map)
    client.ask(replace(calling(table, "set", 1, bytes(10_000)), key=CallKey("once", b"")))
    client.call(lock, "acquire")
    for index, waiter in enumerate((client, other, other)):
        waiter.park(lock, "acquire", owner=str(index))
    for each in (client, other):
        each.call(table, "get", 1)
    usage = log.machines[0].usage()
    used = {name: round(share * getattr(config, name)) for name, share in usage.at(log.time_ns).items()}
    assert 10_000 < used.pop("max_unacknowledged_bytes") < 20_000, "the limit is for one process"
    counts = {"objects": 2, "idempotency_keys": 1, "parked_calls": 3, "sessions": 2}
    assert used == {f"max_{name}": count for name, count in counts.items()}
    assert usage.at(log.time_ns + 86_400 * 10**9)["max_idempotency_keys"] == 0, "keys expire without a call"


def test_the_status_warns_from_four_fifths_of_a_limit_and_stays_ready() -> None:
    with members(max_objects=5) as here:

        def status() -> health.EnsembleStatus:
            return health._status_of(Plan("here", "", b"", here.config), observed_in(here.directory()), {}, [])

        created = [here.create(Counter) for _ in range(4)]
        (warning,) = until(lambda: status().near_limits)
        assert warning.startswith("80% of max_objects=5 is in use")
        assert warning.endswith("concoord.restart(ENSEMBLE, max_objects=10).")
        assert until(lambda: status().is_ready)
        assert warning in status().warnings
        report = here.roles[Role.REPLICA, 0].messenger.local_report()
        assert with_limits(Meter(), report).gauges[LIMIT_USED, "max_objects"] == 0.8
        full = replace(report, limits=dict.fromkeys(report.limits, 1.0))
        assert len(limit_warnings([full], here.config)) == len(report.limits) == 11, "each has its remedy"
        here.client.call(Delete(created[0].object_id))
        until(lambda: not status().warnings)


def test_a_large_result_and_the_calls_in_flight_of_a_process_are_warned_of() -> None:
    with members(max_frame_bytes=1 << 20, max_calls_per_process=5, session_ttl_s=3.0) as here:

        def near() -> list[str]:
            warnings = limit_warnings([here.roles[Role.REPLICA, 0].messenger.local_report()], here.config)
            return [each.split()[2].partition("=")[0] for each in warnings]

        queue, table = here.create(Queue).object_id, here.create(Map).object_id
        for key in range(9):
            here.client.call(calling(table, "set", key, bytes(here.config.max_payload_bytes // 10)))
        assert near() == []
        here.client.call(calling(table, "items"), readonly=True)
        assert near() == ["max_frame_bytes"]
        for _ in range(4):
            here.client.windows[PARKS].enter(PendingCall(calling(queue, "get")))
        until(lambda: near() == ["max_calls_per_process", "max_frame_bytes"])
        here.client.windows[PARKS]._sizes.clear()
        until(lambda: near() == ["max_frame_bytes"])


def test_a_certificate_is_warned_of_in_the_last_tenth_of_its_life(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates.use(monkeypatch, certificates.make_certificates(tmp_path))
    contexts = load_tls_contexts()
    assert contexts is not None
    report = replace(REPORT, certificates=validities(*contexts))
    assert [end_s - begin_s for begin_s, end_s in report.certificates] == pytest.approx([2 * 86_400] * 2, abs=5)
    for share, count in ((0.89, 0), (0.91, 1)):
        monkeypatch.setattr(time, "time", lambda: report.certificates[0][0] + share * 2 * 86_400)  # noqa: B023
        warnings = limit_warnings([report, report], Config())
        assert ["Renew the files, and call concoord.restart(ENSEMBLE)" in each for each in warnings] == [True] * count
        assert with_limits(Meter(), report).gauges[CERTIFICATE_LIFE, ""] == pytest.approx(share, abs=0.005)
