"""Prometheus scrapes a live ensemble. Only ``ray[default]`` serves metrics, which the examples' environment has."""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.util import metrics

import concoord_ray as concoord
from concoord_ray.on_ray.cluster.records.gcs import find_events
from tests.deploy.hosts import FIRST, OWN, PATIENCE_S, Host, require, run_isolated
from tests.deploy.test_monitoring import FILES, SERIES
from tests.integration.members import await_full_strength, kill
from tests.integration.waiting import until
from tests.support.ray_private import worker_logs

ENDPOINT = f"{FIRST}:8080"
PROMETHEUS = "127.0.0.1:9090"


@pytest.mark.timeout(600)
def test_prometheus_answers_the_dashboard_and_sees_a_failover(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require("prometheus", "promtool")
    monkeypatch.delenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", raising=False)  # It has a network of its own.
    run_isolated(scrape, tmp_path)


def query(expression: str) -> list[float]:
    """Return the values of a query's series, except those that are not numbers."""
    expression = expression.replace("$ensemble", "default").replace("$__rate_interval", "5m")
    url = f"http://{PROMETHEUS}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
    with urllib.request.urlopen(url, timeout=PATIENCE_S) as answer:
        values = [float(each["value"][1]) for each in json.load(answer)["data"]["result"]]
    return [value for value in values if math.isfinite(value)]


def await_true(expression: str) -> None:
    until(lambda: query(expression), PATIENCE_S, 0.5)


def start_prometheus() -> None:
    """Start Prometheus as its file says, with shorter intervals."""
    own, host = shutil.copytree(FILES, OWN / "prometheus"), Host(1)
    (own / "prometheus.yaml").write_text((FILES / "prometheus.yaml").read_text().replace("15s", "2s"))
    (own / "auth_token").write_text(os.environ["RAY_AUTH_TOKEN"])
    (own / "targets.json").write_text(json.dumps([{"targets": [ENDPOINT]}]))
    host.start(
        f"cd {own}; prometheus --config.file=prometheus.yaml --storage.tsdb.path=data --web.listen-address={PROMETHEUS}"
    )
    until(lambda: "ready to receive web requests" in host.log.read_text(), PATIENCE_S)


def check_conventions() -> None:
    """Lint our part of the endpoint. Ray adds labels in CamelCase to every metric."""
    url = f"http://{ENDPOINT}"
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {os.environ['RAY_AUTH_TOKEN']}"})
    with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
        ours = "".join(line.decode() for line in answer if b"ray_concoord_" in line)
    assert ours
    text = re.sub(r'\b[A-Z]\w+="[^"]*",', "", ours)
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True, timeout=60)


def create_objects() -> list[Any]:
    """Create an object of each kind that has figures. Return a shop, which has metrics, and a waiting call's ref."""

    class Shop:
        def __init__(self) -> None:
            self.sales = metrics.Counter("shop_sales", "Sales.", ("item",))
            self.stock = metrics.Gauge("shop_stock", "Stock.")
            self.prices = metrics.Histogram("shop_price", "Prices.", [1, 10])

        def sell(self, left: int) -> None:
            self.sales.inc(tags={"item": "tea"})
            self.stock.set(left)
            self.prices.observe(3)

    jobs = concoord.WorkQueue.options(name="jobs").remote()
    jobs.put_many(range(5))
    jobs.reject(jobs.receive())
    books = concoord.Lock.options(name="books").remote()
    books.acquire(detach=True)
    concoord.RateLimiter.options(name="api").remote(10)
    concoord.Map.options(name="prices").remote({"tea": 3})
    concoord.durable_map(abs, [-1, -2], name="absolute")
    return [concoord.replicated(Shop).options(name="shop").remote(), books.acquire.remote()]


def await_sales(n_sales: int) -> None:
    """Wait for the exact counts of the current leader."""
    leads = "and on (WorkerId) ray_concoord_is_leader == 1"
    await_true(f'sum(ray_shop_sales_total{{object="shop",item="tea"}} {leads}) == {n_sales}')
    await_true(f"sum(ray_shop_price_count {leads}) == {n_sales}")


def scrape() -> None:
    os.environ.update({"RAY_metrics_report_interval_ms": "2000"})
    Host(1).start_ray("--head --num-cpus=1 --include-dashboard=false --metrics-export-port=8080")
    ray.init(address="auto", log_to_driver=False)
    start_prometheus()
    concoord.init(storage=str(OWN / "data"), archive=f"file://{OWN}/archive", timeout_s=PATIENCE_S)
    semaphore = concoord.Semaphore.remote(1)
    shop, _waiting = create_objects()
    for left in range(7, 2, -1):
        shop.sell(left)
    panels = json.loads((FILES / "dashboard.json").read_text())["panels"]
    unanswered = {target["expr"] for panel in panels for target in panel.get("targets", ())} | SERIES

    def call_and_ask() -> bool:
        with semaphore:
            assert not semaphore.acquire(timeout=0.05)
        with pytest.raises(concoord.NoSuchObject):
            concoord.get("missing")
        unanswered.difference_update([each for each in unanswered if query(each)])
        return not unanswered

    try:
        until(call_and_ask, PATIENCE_S, 1.0)
    finally:
        assert not unanswered, unanswered
    check_conventions()
    concoord.backup(OWN / "backup")
    await_true("ray_concoord_snapshot_size_bytes > 0")
    await_true('ALERTS{alertname="ConcoordNoFaultTolerance"}')  # All members are on one node.
    await_true("count(ray_concoord_elections_total) == 3")
    await_true('ray_concoord_object_depth{object="jobs"} == 4')
    await_true('ray_concoord_object_oldest_item_seconds{object="jobs"} > 1')
    await_true('ALERTS{alertname="ConcoordDeadLetters",object="jobs"}')
    await_true('sum(ray_concoord_object_calls_total{object="shop"}) == 5')
    await_sales(5)
    await_true("count(ray_shop_sales_total) == 1")
    concoord.delete("prices")
    await_true("absent(ray_concoord_object_entries > 0)")

    old = await_full_strength("default").leader
    kill(old)
    await_true("sum(increase(ray_concoord_elections_total[10m])) >= 1")
    await_true("count(ray_concoord_elections_total) == 4")
    await_true("sum(ray_concoord_is_leader) == 1 and count(ray_concoord_is_leader) == 3")
    await_true("ray_shop_stock == 3 and on (WorkerId) ray_concoord_is_leader == 1")
    shop.sell(2)
    await_sales(1)
    event, *_ = until(lambda: [each for each in find_events("default") if "after replica" in each.text])
    logs = "".join(worker_logs(OWN / "ray" / "session_latest"))
    assert f"election in 'default': {event.text}" in logs

    concoord.shutdown()
    await_true('ALERTS{alertname="ConcoordDown"}')
