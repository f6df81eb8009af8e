"""Leases run out a whole lease after their last renewal."""

from __future__ import annotations

from concoord_ray.protocol.client_messages import KeepAlive
from concoord_ray.roles.replication.session_leases import Leases


def test_only_the_sessions_that_were_not_renewed_expire() -> None:
    leases = Leases(0.0)
    for session in (1, 2):
        leases.grant(session, ttl_s=10.0, now_s=0.0)
    assert leases.renew(2, 5.0)
    assert not leases.renew(3, 5.0)
    assert leases.take_expired(9.0) == []
    assert leases.next_expiry_s == 10.0
    assert leases.take_expired(10.0) == [1]
    assert leases.next_expiry_s == 15.0


def test_a_session_expires_again_after_another_lease_unless_the_log_has_ended_it() -> None:
    leases = Leases(0.0)
    leases.grant(1, ttl_s=10.0, now_s=0.0)
    assert [leases.take_expired(now_s) for now_s in (10.0, 19.0, 20.0)] == [[1], [], [1]]
    leases.remove(1)
    assert (leases.take_expired(99.0), len(leases)) == ([], 0)


def test_a_shorter_lease_brings_the_next_check_forward() -> None:
    leases = Leases(0.0)
    leases.grant(1, ttl_s=60.0, now_s=0.0)
    leases.take_expired(0.0)
    leases.grant(2, ttl_s=1.0, now_s=2.0)
    assert leases.next_expiry_s == 3.0


def test_the_status_counts_the_callers_that_have_described_themselves() -> None:
    leases = Leases(0.0)
    for session in (1, 2, 3):
        leases.grant(session, ttl_s=10.0, now_s=0.0)
    for session, share in ((1, 0.25), (2, 0.5), (9, 1.0)):
        leases.record_caller(KeepAlive(session, 0, "0.5.0", {"max_calls_per_process": share}))
    assert leases.count_by_release() == {"0.5.0": 2}
    assert leases.highest_shares() == {"max_calls_per_process": 0.5, "max_bytes_per_process": 0}
