"""Members send their logs to the address in ``log_to``, also after a restart."""

from __future__ import annotations

import logging
import os
import signal

import pytest

from concoord_ray.cli.classic.log_receiver import LogReceiver
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly]


def test_a_restarted_member_continues_to_send_its_log(own_ensemble: MakeEnsemble) -> None:
    records: list[logging.LogRecord] = []
    receiver = LogReceiver("127.0.0.1", 0, records.append)

    def sources(role: str) -> set[str]:
        return {record.source for record in records if record.source.startswith(f"{role} of logged, ")}

    ensemble = own_ensemble("logged", replicas=2, acceptors=1, log_to=f"127.0.0.1:{receiver.address.port}")
    for role in ("replica 0", "replica 1", "acceptor 0", "registry 0"):
        until(lambda role=role: sources(role))
    victim = await_full_strength(ensemble.name).replicas[1].pid
    assert victim is not None
    os.kill(victim, signal.SIGKILL)
    until(lambda: len(sources("replica 1")) == 2)
    receiver.close()
