"""The shipped ``RayService`` outlasts an outage of its bucket, and with the overlay no crash loses an answered call."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from http.client import HTTPException
from pathlib import Path

import pytest

from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import ManifestKind
from tests.deploy.hosts import FIRST, OWN, PATIENCE_S, Host, require, run_behind_filters
from tests.deploy.test_kuberay import SERVICE, Pod, groups_of, kustomized
from tests.examples.test_ray_service import prepare_pods, tell
from tests.integration.waiting import until

pytestmark = pytest.mark.timeout(1800)

#: The application runs on the head, which spares the tests a pod.
DEPLOY = """
from ray import serve
from visits.service import Visits
serve.start(http_options={"host": "0.0.0.0"})
serve.run(Visits.options(num_replicas=1, ray_actor_options={"num_cpus": 0}).bind())
"""
#: The higher of the two limits that Serve has by default on the tries of a constructor.
DEFAULT_TRIES = 20


def deploy(head: Pod) -> subprocess.Popen[bytes]:
    return head.start(shlex.join(["python", "-c", DEPLOY]))


class Visitor:
    """Sends one request after the other to the service's present head."""

    def __init__(self, head: Pod) -> None:
        self.head = head
        self.failures: list[str] = []
        self._counts: list[int] = []
        threading.Thread(target=self._visit, daemon=True).start()

    def await_answers(self, when: str) -> None:
        """Wait for some more answers, and check that no number has been given twice."""
        wanted = len(self._counts) + 5
        try:
            until(lambda: len(self._counts) >= wanted, 2 * PATIENCE_S)
        finally:
            tell(f"{when}: {len(self._counts)} answers, {len(self.failures)} failures, last {self.failures[-1:]}")
        counts = list(self._counts)
        assert counts == sorted(set(counts)), f"an answered call was lost: {counts}"

    def _visit(self) -> None:
        while True:
            try:
                with urllib.request.urlopen(f"http://{self.head.address}:8000", timeout=60) as response:
                    self._counts.append(int(response.read().split()[-1]))
            except (OSError, HTTPException) as error:
                self.failures.append(repr(error))
            time.sleep(0.2)


def test_a_new_head_outlasts_an_outage_of_the_bucket(tmp_path: Path) -> None:
    require("weed")
    run_behind_filters(start_without_the_bucket, tmp_path)


def start_without_the_bucket() -> None:
    s3 = prepare_pods()
    head = Pod(groups_of(SERVICE)[0], archive=s3.url)
    deploying = deploy(head)

    def failed_tries() -> int:
        assert deploying.poll() is None, f"Serve has given up:\n{head.log.read_text()[-3000:]}"
        _, log = head.attempt(f"cat {OWN}/ray/session_latest/logs/serve/controller_*.log")
        return sum("ArchiveUnavailable" in failure for failure in log.split("Exception in Replica")[1:])

    until(lambda: failed_tries() > DEFAULT_TRIES, 4 * PATIENCE_S, 1.0)
    s3.start()
    Visitor(head).await_answers("the bucket is back")


class Overlay:
    """The two clusters of ``kustomization.yaml``, and a visitor."""

    _head: Pod
    _members: list[Pod]

    def __init__(self, redis: str = "") -> None:
        self._s3 = prepare_pods()
        del os.environ["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"]  # A head without a hook needs that time.
        self._s3.start()
        self._redis = redis
        self._head_group, *self._member_groups, _ = groups_of(kustomized()["RayCluster"])
        # Both clusters are applied at once, so the service may well be the first.
        self.visitor = Visitor(self._start_service())
        self._start_ensemble()
        self.visitor.await_answers("started")

    def crash_head_of_service(self) -> None:
        self.visitor.head.off()
        self.visitor.head = self._start_service()
        self.visitor.await_answers("the service has a new head")

    def crash_leader(self) -> None:
        program = "import ray, concoord_ray as c; ray.init(); print('leader at', c.status().leader.address.host)"
        (address,) = re.findall(r"leader at ([\d.]+)", self._head.run(shlex.join(["python", "-c", program])))
        index = [pod.address for pod in self._members].index(address)
        self._members[index].off()
        self.visitor.await_answers("the leader is gone")
        self._members[index] = self._start_pod(self._member_groups[index], self._head)
        self._members[index].await_ready()

    def crash_head_of_ensemble(self) -> None:
        old = self._head
        old.off()
        self.visitor.await_answers("the ensemble has no head")
        self._head = self._start_pod(self._head_group)
        self._head.run(f"ip addr add {old.address}/24 dev eth0")  # Kubernetes' service now leads the workers here.
        until(lambda: "Ensemble 'default' runs" in self._head.log.read_text(), PATIENCE_S)
        self.visitor.await_answers("the ensemble has a new head")

    def crash_ensemble(self) -> None:
        for pod in self._members:
            pod.drop(f"ip saddr {FIRST}")
        self.visitor.await_answers("only the volumes have the last calls")
        self._head.off()
        self.visitor.await_answers("the members have outlived their head")
        for pod in self._members:
            pod.off()
        self._start_ensemble()
        self.visitor.await_answers("all pods of the ensemble are new")

    def delete_head_of_ensemble(self) -> None:
        self._head.run(f"kill $(cat {OWN}/pid)")
        chain = Chain(self._s3.url, "default")
        until(lambda: (last := chain.last()) and last.kind is ManifestKind.RELEASE)
        for pod in (self._head, *self._members):
            pod.off()
        self._start_ensemble()
        self.visitor.await_answers("the ensemble has continued from the archive")

    def _start_service(self) -> Pod:
        head = Pod(groups_of(kustomized()["RayService"])[0], archive=self._s3.url)
        deploy(head)
        return head

    def _start_ensemble(self) -> None:
        self._head = self._start_pod(self._head_group)
        self._members = [self._start_pod(group, self._head) for group in self._member_groups]
        self._members[0].await_ready()

    def _start_pod(self, group: dict[str, object], head: Pod | None = None) -> Pod:
        return Pod(group, head, archive=self._s3.url, redis=self._redis)


def crash_without_redis() -> None:
    overlay = Overlay()
    overlay.crash_leader()
    overlay.delete_head_of_ensemble()  # The volumes then have the data of two runs.
    overlay.crash_ensemble()
    overlay.crash_head_of_service()


def crash_with_redis() -> None:
    Host(1).start(f"redis-server --bind {FIRST} --protected-mode no --dir {OWN}")
    overlay = Overlay(redis=f"{FIRST}:6379")
    overlay.visitor.failures.clear()
    overlay.crash_head_of_ensemble()
    assert not overlay.visitor.failures, overlay.visitor.failures
    overlay.crash_ensemble()


@pytest.mark.parametrize("scenario", [crash_without_redis, crash_with_redis])
def test_the_overlay_loses_no_answered_call(scenario: Callable[[], None], tmp_path: Path) -> None:
    require("weed", "kubectl", "redis-server")
    run_behind_filters(scenario, tmp_path)
