"""Ray accepts the cluster configuration, and its commands are valid for Ray, the shell and ``concoord``."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from concoord_ray.cli.main import make_parser
from concoord_ray.on_ray.cluster.records.settings import config_of, with_environment
from tests.support.ray_private import launcher_config, launcher_schema, ray_start_options

ROOT = Path(__file__).resolve().parents[2]
SCHEMA = launcher_schema()
HAS_TOKENS = pytest.mark.skipif("auth_mode" not in SCHEMA["properties"], reason="the file needs Ray 2.61")


def config() -> dict[str, Any]:
    """Return a fresh copy of the file's content."""
    loaded: dict[str, Any] = yaml.safe_load((ROOT / "deploy" / "ray-cluster.yaml").read_text())
    return loaded


def commands() -> list[str]:
    """Return every shell command of the file."""
    return [line for key, lines in config().items() if key.endswith("_commands") for line in lines]


def arguments(lines: list[str], program: str) -> list[list[str]]:
    """Return the arguments of every call of ``program``, up to the end of the shell command."""
    calls = [line.split(f"{program} ", 1)[1] for line in lines if f"{program} " in line]
    return [shlex.split(re.split(r"[;&|<>]", call)[0]) for call in calls]


@HAS_TOKENS
def test_the_file_matches_rays_schema() -> None:
    jsonschema.validate(config(), SCHEMA)


@pytest.mark.parametrize("key", SCHEMA["required"])
def test_the_schema_refuses_a_file_without_a_required_key(key: str) -> None:
    broken = config()
    del broken[key]
    with pytest.raises(jsonschema.ValidationError, match=key):
        jsonschema.validate(broken, SCHEMA)


def test_the_schema_refuses_an_unknown_key() -> None:
    with pytest.raises(jsonschema.ValidationError, match="head_start_commands"):
        jsonschema.validate(config() | {"head_start_commands": []}, SCHEMA)


@HAS_TOKENS
def test_the_launcher_accepts_the_file_with_its_defaults_filled_in() -> None:
    prepared = launcher_config(config())
    workers = len(config()["provider"]["worker_ips"])
    assert prepared["available_node_types"]["local.cluster.node"]["min_workers"] == workers


def test_mounted_files_are_in_the_repository() -> None:
    for source in config()["file_mounts"].values():
        assert (ROOT / source).exists(), f"{source} is not there to be copied"


@pytest.mark.parametrize("command", commands())
def test_commands_are_valid_shell_syntax(command: str) -> None:
    subprocess.run(["bash", "-n", "-c", command], check=True, timeout=10)


@pytest.mark.parametrize("is_there", [False, True])
def test_the_directory_of_the_gcs_is_private_before_ray_starts(tmp_path: Path, is_there: bool) -> None:
    if is_there:
        (tmp_path / "ray_gcs").mkdir(0o755)
    lines = config()["head_start_ray_commands"]
    start = next(index for index, line in enumerate(lines) if "RAY_gcs_storage_path=$HOME/ray_gcs" in line)
    script = "\n".join(["ray() { :; }", *lines[:start]])
    subprocess.run(["bash", "-ec", script], env={"HOME": str(tmp_path), "PATH": os.defpath}, check=True, timeout=10)
    assert (tmp_path / "ray_gcs").stat().st_mode & 0o777 == 0o700


def test_ray_start_accepts_the_options_of_the_file() -> None:
    head, worker = arguments(commands(), "ray start")
    assert ray_start_options(head)["head"] is True
    assert ray_start_options(worker)["address"] == "$RAY_HEAD_IP:6379"


def test_the_cluster_has_a_spare_node_for_its_ensemble(monkeypatch: pytest.MonkeyPatch) -> None:
    script = (ROOT / "deploy" / "start-ensemble.sh").read_text().replace("\\\n", "")
    (words,) = arguments(re.findall(r"^exec .*", script, re.MULTILINE), "concoord init")
    options = make_parser().parse_args(["init", *words])
    nodes = 1 + len(config()["provider"]["worker_ips"])
    for name, value in re.findall(r"^export (\w+)=(.*)", (ROOT / "deploy" / "settings.sh").read_text(), re.MULTILINE):
        monkeypatch.setenv(name, value)
    settings = config_of(**with_environment({}))
    assert (settings.placement, settings.storage) == ("STRICT_SPREAD", str(Path.home() / "concoord_data"))
    assert settings.acceptors == settings.replicas == options.wait_for_nodes == 3
    assert nodes > options.wait_for_nodes, "there is no spare"


def test_the_parser_accepts_the_commands_of_the_manual() -> None:
    manual = (ROOT / "deploy" / "README.md").read_text()
    commands = re.findall(r"'concoord ([^'&]+)", manual)
    assert commands
    for command in commands:
        make_parser().parse_args(shlex.split(command))


@HAS_TOKENS
def test_the_launcher_accepts_the_file_with_a_cloud_provider() -> None:
    cloud = config() | {
        "max_workers": 3,
        "provider": {"type": "aws", "region": "us-west-2"},
        "auth": {"ssh_user": "ubuntu"},
        "available_node_types": {
            "head": {"node_config": {"InstanceType": "m5.large"}, "resources": {"CPU": 2}},
            "worker": {
                "node_config": {"InstanceType": "m5.large"},
                "resources": {"CPU": 2},
                "min_workers": 3,
                "max_workers": 3,
            },
        },
        "head_node_type": "head",
    }
    launcher_config(cloud)
