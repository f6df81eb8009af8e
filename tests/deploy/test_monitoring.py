"""The files of ``deploy/monitoring``. ``tests/examples`` has a real Prometheus use them."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from concoord_ray.roles.telemetry import metric_definitions as metrics
from tests.deploy.hosts import ROOT, require

FILES = ROOT / "deploy" / "monitoring"
METRICS = [each for each in vars(metrics).values() if isinstance(each, metrics.Metric)] + list(metrics.FIGURES.values())
SERIES = {f"ray_concoord_{each.name}{'_bucket' if each.buckets else ''}" for each in METRICS}


def test_rules_dashboard_and_documentation_have_the_metrics_that_exist() -> None:
    used = (FILES / "alerts.yaml").read_text() + (FILES / "dashboard.json").read_text()
    assert set(re.findall(r"ray_concoord_\w+", used)) == SERIES
    documented = (ROOT / "docs" / "monitoring.md").read_text()
    assert [each.name for each in METRICS if f"`{each.name}`" not in documented] == []


def test_each_alert_fires_in_its_case_and_in_no_other() -> None:
    require("promtool")
    rules, cases = FILES / "alerts.yaml", Path(__file__).with_name("alert_cases.yaml")
    assert re.findall(r"Concoord\w+", rules.read_text()) == re.findall(r"Concoord\w+", cases.read_text())
    subprocess.run(["promtool", "check", "rules", rules], check=True, timeout=60)
    subprocess.run(["promtool", "test", "rules", cases], check=True, timeout=60)
