"""Settings come from arguments, then from the environment, and must agree with an existing ensemble."""

from __future__ import annotations

import re
from typing import Any

import pytest

from concoord_ray.api.ensembles import ensemble
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import for_restart
from concoord_ray.on_ray.handover import observer

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.mark.parametrize("selector", ["disk=!hdd, a.io/zone=in(a,b)", '{"disk": "!hdd", "a.io/zone": "in(a,b)"}'])
def test_arguments_come_before_variables(monkeypatch: pytest.MonkeyPatch, selector: str) -> None:
    monkeypatch.setattr(observer, "missing_nodes", lambda *_: 0)
    variables = {"REPLICAS": "2", "ACCEPTORS": "5", "SESSION_TTL_S": "30", "STORAGE": "/x", "LABEL_SELECTOR": selector}
    for name, value in variables.items():
        monkeypatch.setenv(f"CONCOORD_{name}", value)
    expected = Config(replicas=2, session_ttl_s=30.0, label_selector={"disk": "!hdd", "a.io/zone": "in(a,b)"})
    assert ensemble.init("here", acceptors=3, storage="").config == expected


def test_ports_are_the_same_from_a_variable_and_from_an_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONCOORD_PORTS", "7000-7099")
    assert ensemble.init("here").config.ports == ensemble.init("here", ports=(7000, 7099)).config.ports == (7000, 7099)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("REPLICAS", "three"),
        ("STORAGE", "s3://b"),
        ("LABEL_SELECTOR", "ssd"),
        ("LABEL_SELECTOR", "a=in(b"),
        ("FAILURE_DOMAIN", "a b"),
        ("RUNTIME_ENV", "[1]"),
        ("RUNTIME_ENV", '{"pip": 3}'),
        ("PORTS", "7000"),
        ("PORTS", "7000:7099"),
        ("PORTS", "7099-7000"),
        ("IMPLICIT_START", "0"),
        ("IMPLICIT_START", "maybe"),
    ],
)
def test_a_variable_that_prevents_a_start_is_named(monkeypatch: pytest.MonkeyPatch, name: str, value: str) -> None:
    monkeypatch.setattr(ensemble, "find_connection", lambda _: None)
    monkeypatch.setenv(f"CONCOORD_{name}", value)
    with pytest.raises(ConfigurationError, match=f"CONCOORD_{name}"):
        ensemble.attach_or_init("here")


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"storage": "/x"}, "storage='', not '/x'"),
        ({"replicas": 3}, "replicas=2, not 3"),
        ({"runtime_env": {"env_vars": {"A": "secret"}}}, "another runtime_env."),
    ],
)
def test_settings_that_contradict_the_running_ensemble_are_refused(settings: dict[str, Any], said: str) -> None:
    running = ensemble.init("here", replicas=2)
    with pytest.raises(ConfigurationError, match=re.escape(said)):
        ensemble.init("here", **settings)
    assert ensemble.init("here").id == ensemble.init("here", replicas=2, session_ttl_s=10).id == running.id


def test_a_start_from_disks_takes_a_new_placement_but_no_new_limits() -> None:
    run = Run(Plan("here", "e" * 32, b"s" * 32, Config()))
    assert for_restart(run, {"failure_domain": "zone", "replicas": 5}).plan.config == Config(failure_domain="zone")
    with pytest.raises(ConfigurationError, match="max_objects=1000000, not 5"):
        for_restart(run, {"max_objects": 5})
