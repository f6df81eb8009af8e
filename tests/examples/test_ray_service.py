"""A ``RayService`` under load goes through a sudden loss, a rollback and an update, on a real S3 server.

The pods run the variables and hooks of the shipped manifests. ``Traffic`` does the part of Kubernetes' service.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import shlex
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.deploy.hosts import FIRST, OWN, PATIENCE_S, require, run_behind_filters
from tests.deploy.test_kuberay import JOB, MANUAL, SERVICE, Pod, cluster_of
from tests.integration.waiting import until
from tests.support.s3 import S3Server

PATHS = ("busy?kind=locking", "busy?kind=working", "busy?kind=trying", "visits")
DEPLOY = "from tests.examples.busy_service import run; from visits.service import Visits; run(Visits)"
TAKE_OVER = "concoord init --take-over"


@dataclass(frozen=True)
class Hold:
    what: str
    token: int
    began_s: float
    ended_s: float


@dataclass
class Request:
    pod: str
    path: str
    began_s: float
    ended_s: float = math.inf
    error: str = ""
    holds: list[Hold] = field(default_factory=list)
    #: The count that the shipped application has answered.
    visit: int = 0


def anomalies(history: Sequence[Request], loss_s: float) -> list[str]:
    """Return what is wrong in a history. Requests that began before ``loss_s`` may have failed or been undone."""
    later = [each for each in history if each.began_s >= loss_s]
    found = [f"failed: {each}" for each in later if each.error]
    holds = sorted((hold for each in history for hold in each.holds), key=lambda hold: (hold.what, hold.began_s))
    for first, second in itertools.pairwise(holds):
        if first.what == second.what and second.began_s < first.ended_s:
            found.append(f"two holders: {first}, {second}")
        elif first.what == second.what and first.token >= second.token > 0:
            found.append(f"the token has not grown: {first}, {second}")
    jobs = Counter(hold.what for each in later for hold in each.holds if hold.what.startswith("job"))
    found += (f"{job} has run twice" for job, runs in jobs.items() if runs > 1)
    visits = Counter(each.visit for each in later if each.visit)
    return found + [f"visit {visit} was counted twice" for visit, times in visits.items() if times > 1]


def test_the_checker_finds_each_anomaly() -> None:
    def holding(what: str, token: int, began_s: float) -> Request:
        return Request("", "", began_s, holds=[Hold(what, token, began_s, began_s + 2)])

    for history, text in (
        ([Request("", "", 10, error="500")], "failed"),
        ([holding("lock", 1, 0), holding("lock", 2, 1)], "two holders"),
        ([holding("lock", 2, 0), holding("lock", 2, 10)], "not grown"),
        ([holding("job 1", 0, 10), holding("job 1", 0, 20)], "run twice"),
        ([Request("", "", 10, visit=1), Request("", "", 11, visit=1)], "counted twice"),
    ):
        (found,) = anomalies(history, 5)
        assert text in found


class Traffic:
    """Keeps one request of each kind under way to each pod that is in the service."""

    def __init__(self) -> None:
        self.history: list[Request] = []
        self._routed: set[Pod] = set()

    def add(self, pod: Pod) -> None:
        self._routed.add(pod)
        for path in PATHS:
            threading.Thread(target=self._send, args=(pod, path), daemon=True).start()

    def await_success(self) -> float:
        """Wait until each pod has answered a new request of each kind, and return the time."""
        since_s, wanted = time.monotonic(), {(pod.address, path) for pod in self._routed for path in PATHS}

        def lacking() -> set[tuple[str, str]]:
            done = (each for each in self.history if each.began_s > since_s and each.ended_s < math.inf)
            return wanted - {(each.pod, each.path) for each in done if not each.error}

        try:
            until(lambda: not lacking())
        except AssertionError:
            raise AssertionError((lacking(), self.history[-20:])) from None
        return time.monotonic()

    def remove(self, pod: Pod) -> None:
        """Take a pod out of the service just when new requests for the lock and for a job are under way to it."""
        since_s = time.monotonic()
        until(lambda: any(each.began_s > since_s and each.path == PATHS[1] for each in self._open(pod)))
        self._routed.remove(pod)

    def await_answers(self, pod: Pod) -> None:
        until(lambda: not self._open(pod))

    def _open(self, pod: Pod) -> list[Request]:
        return [each for each in self.history if each.pod == pod.address and each.ended_s == math.inf]

    def _send(self, pod: Pod, path: str) -> None:
        while pod in self._routed:
            self.history.append(request := Request(pod.address, path, time.monotonic()))
            try:
                with urllib.request.urlopen(f"http://{pod.address}:8000/{path}", timeout=PATIENCE_S) as response:
                    body = response.read()
                if path == "visits":
                    request.visit = int(body.split()[-1])
                else:
                    answer = json.loads(body)
                    request.error, request.holds = answer["error"], [Hold(**each) for each in answer["holds"]]
            except Exception as error:
                request.error = repr(error)
            request.ended_s = time.monotonic()
            time.sleep(0.2)


@pytest.mark.timeout(1800)
def test_requests_notice_only_a_sudden_loss(tmp_path: Path) -> None:
    require("weed")
    assert TAKE_OVER in MANUAL
    run_behind_filters(lose_roll_back_and_update, tmp_path)


def prepare_pods() -> S3Server:
    """Set the variables that all pods inherit, and return their S3 server, which has yet to be started."""
    (OWN / "s3").mkdir()
    s3 = S3Server(OWN / "s3", FIRST)
    os.environ.update(s3.environment, RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S="1", CONCOORD_ARCHIVE_TAKEOVER_S="10")
    # Serve kills a proxy that needs 15 s to start, as it does beside two other clusters on two cores.
    os.environ.update(RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="120", RAY_SERVE_PROXY_HEALTH_CHECK_TIMEOUT_S="120")
    return s3


def tell(text: str) -> None:
    print(f"{time.strftime('%X')} {text}", file=sys.stderr)  # noqa: T201


def lose_roll_back_and_update() -> None:
    s3, traffic = prepare_pods(), Traffic()

    def service_head() -> Pod:
        head = Pod(cluster_of(SERVICE)["headGroupSpec"], archive=s3.url)
        head.run(shlex.join(["python", "-c", DEPLOY]))
        until(lambda: "Ensemble 'default' runs" in head.log.read_text(), PATIENCE_S)
        traffic.add(head)
        traffic.await_success()
        return head

    def delete(head: Pod) -> None:
        traffic.remove(head)
        head.delete(before_kill=lambda: traffic.await_answers(head))  # Ray itself would wait for 30 s.
        traffic.await_success()

    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(s3.start)
        job = Pod(cluster_of(JOB)["headGroupSpec"], archive=s3.url)
        starting.result()
    assert "visits: 1" in job.run(JOB["spec"]["entrypoint"])
    blue = service_head()
    tell("blue is the guest of a job")
    assert not anomalies(traffic.history, 0)
    job.off()
    loss_s = traffic.await_success()
    tell("blue has survived the job")

    failed = service_head()
    failed.run(TAKE_OVER)
    traffic.await_success()
    tell("a first green has taken over")
    delete(failed)
    tell("it is rolled back")

    green = service_head()
    delete(blue)
    tell("green has replaced blue")
    traffic.remove(green)
    traffic.await_answers(green)
    errors = Counter(each.error.partition("(")[0] for each in traffic.history)
    tell(f"{len(traffic.history)} requests, by their errors: {errors}")
    assert not (found := anomalies(traffic.history, loss_s)), "\n".join(found)
