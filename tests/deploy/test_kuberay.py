"""The files of ``deploy/kuberay`` fit KubeRay's schema, and their commands work.

There is no operator and no kubelet here: ``Pod`` does their part. $KUBERAY_SCHEMA is the path of KubeRay's
``ray.io_rayclusters.yaml``; the other schemas are beside it.
"""

from __future__ import annotations

import copy
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from tests.deploy.hosts import OWN, PATIENCE_S, ROOT, Host, require, run_behind_filters
from tests.deploy.kubectl import printed
from tests.integration.waiting import until

FILES = ROOT / "deploy" / "kuberay"
CLUSTER, BUDGET = yaml.safe_load_all((FILES / "cluster.yaml").read_text())
HEAD = CLUSTER["spec"]["headGroupSpec"]
*MEMBERS, WORK = CLUSTER["spec"]["workerGroupSpecs"]
SERVICE, JOB = (yaml.safe_load((FILES / name).read_text()) for name in ("service.yaml", "job.yaml"))
POLICY = yaml.safe_load((FILES / "network-policy.yaml").read_text())["spec"]
MANUAL = (FILES / "README.md").read_text()
AWAIT_START, VISIT, AWAIT_UPDATE, *_ = re.findall(
    r"kubectl exec \S+ -c ray -- (.*?)(?: \|\| break)?$", MANUAL, re.MULTILINE
)

#: Counts under a lock for as long as its file exists. Its objects have no names, and live as long as its session.
LOAD = f"""
import pathlib, time, concoord_ray as concoord
counter, lock, running = concoord.Counter.remote(), concoord.Lock.remote(), pathlib.Path("{OWN}/running")
running.touch()
count = last_token = 0
while running.exists():
    with lock as token:
        assert token > last_token
        count, last_token = count + 1, token
        assert counter.increment() == count
    time.sleep(0.02)
assert count > 0
"""
AWAIT_DRAINS = """
import time, ray
from concoord_ray.on_ray.cluster.records.gcs_entries import drained_nodes
ray.init()
while len(drained_nodes()) < 3:
    time.sleep(0.2)
"""


def strict(schema: Any) -> Any:
    """Return a schema that refuses unknown fields, as ``kubectl apply`` does."""
    if not isinstance(schema, dict):
        return schema
    closed = {"additionalProperties": False} if "properties" in schema else {}
    return closed | {key: strict(value) for key, value in schema.items()}


def validator_of(manifest: dict[str, Any]) -> Any:
    path = Path(os.environ.get("KUBERAY_SCHEMA", ""))
    if not path.is_file():
        pytest.skip("set KUBERAY_SCHEMA to the path of KubeRay's ray.io_rayclusters.yaml")
    schema = yaml.safe_load(path.with_name(f"ray.io_{manifest['kind'].lower()}s.yaml").read_text())
    versions = {f"ray.io/{each['name']}": each for each in schema["spec"]["versions"]}
    return jsonschema.Draft4Validator(strict(versions[manifest["apiVersion"]]["schema"]["openAPIV3Schema"]))


@pytest.mark.parametrize("manifest", [CLUSTER, SERVICE, JOB], ids=lambda manifest: manifest["kind"])
def test_a_manifest_fits_the_schema_of_kuberay(manifest: dict[str, Any]) -> None:
    validator = validator_of(manifest)
    validator.validate(manifest)
    misspelled = copy.deepcopy(manifest)
    cluster_of(misspelled)["headGroupSpec"]["template"]["spec"]["containers"][0]["lifecycle"]["prestop"] = {}
    assert not validator.is_valid(misspelled)


def cluster_of(manifest: dict[str, Any]) -> Any:
    spec = manifest["spec"]
    return spec.get("rayClusterConfig") or spec.get("rayClusterSpec") or spec


def groups_of(manifest: dict[str, Any]) -> list[Any]:
    return [cluster_of(manifest)["headGroupSpec"], *cluster_of(manifest)["workerGroupSpecs"]]


def kustomized() -> dict[str, Any]:
    """Return the objects that ``kubectl apply -k`` would apply, by their kinds."""
    require("kubectl")
    text = subprocess.check_output(["kubectl", "kustomize", FILES], timeout=60)
    return {manifest["kind"]: manifest for manifest in yaml.safe_load_all(text)}


def test_the_overlay_gives_the_cluster_the_archive_and_makes_the_service_a_client() -> None:
    cluster, service = json.loads(json.dumps([CLUSTER, SERVICE]))  # In this copy, the groups share nothing.
    head = groups_of(service)[0]
    (original,) = head["template"]["spec"]["containers"]
    archive, _selector, retries = original["env"]
    for group in groups_of(cluster):
        (container,) = group["template"]["spec"]["containers"]
        container["env"].append(archive)
        container["envFrom"] = original["envFrom"]
    for group in groups_of(service):
        (container,) = group["template"]["spec"]["containers"]
        container["env"] = [archive, {"name": "CONCOORD_TAKEOVER", "value": "0"}, retries]
    del head["labels"], original["lifecycle"]
    assert kustomized() == {"RayCluster": cluster, "RayService": service, "PodDisruptionBudget": BUDGET}
    for manifest in (cluster, service):
        validator_of(manifest).validate(manifest)


@pytest.mark.parametrize("manifest", [CLUSTER, SERVICE, JOB], ids=lambda manifest: manifest["kind"])
def test_the_autoscalers_container_ends_at_sigterm(manifest: dict[str, Any], tmp_path: Path) -> None:
    """The first process of a container gets only the signals for which it has a handler."""
    if subprocess.call("unshare --pid --fork true", shell=True, timeout=60):
        pytest.skip("this machine allows no namespace for processes")
    (tmp_path / "autoscaler").write_text("touch started; exec sleep 600")
    arguments = cluster_of(manifest)["autoscalerOptions"]["args"]
    command = ["unshare", "--pid", "--kill-child", "bash", "-c", "--", *arguments]
    variables = {**os.environ, "KUBERAY_GEN_AUTOSCALER_START_CMD": "bash autoscaler"}
    with subprocess.Popen(command, cwd=tmp_path, env=variables) as container:
        try:
            until((tmp_path / "started").exists)
            first = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()
            os.kill(int(first), signal.SIGTERM)
            container.wait(60)
        finally:
            container.kill()


def selects(selector: dict[str, Any], group: dict[str, Any]) -> bool:
    return bool(selector["matchLabels"].items() <= group["template"]["metadata"]["labels"].items())


def test_the_network_policy_selects_every_pod_and_opens_its_ports() -> None:
    among_pods, _ = POLICY["ingress"]
    assert among_pods["from"] == [{"podSelector": POLICY["podSelector"]}]
    opened = {port for each in among_pods["ports"] for port in range(each["port"], each["endPort"] + 1)}
    for manifest in (CLUSTER, SERVICE, JOB):
        for group in groups_of(manifest):
            assert selects(POLICY["podSelector"], group)
            assert len(opened & {int(port) for name, port in group["rayStartParams"].items() if "port" in name}) == 4


def test_each_member_has_its_own_volume_and_node_and_is_in_the_budget() -> None:
    claims = [claim["metadata"]["name"] for claim in yaml.safe_load_all((FILES / "volumes.yaml").read_text())]
    assert [claim_of(group) for group in MEMBERS] == claims
    assert BUDGET["spec"]["minAvailable"] == len(set(claims)) // 2 + 1
    for group in MEMBERS:
        pod = group["template"]
        (apart,) = pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert apart["labelSelector"] == BUDGET["spec"]["selector"]
        assert selects(apart["labelSelector"], group)
        assert group["minReplicas"] == group["maxReplicas"] == 1


@pytest.mark.parametrize("manifest", [CLUSTER, SERVICE, JOB], ids=lambda manifest: manifest["kind"])
def test_a_node_of_four_cores_has_room_for_the_head_and_any_other_pod(manifest: dict[str, Any]) -> None:
    def requests(group: dict[str, Any]) -> tuple[float, float]:
        resources = group["template"]["spec"]["containers"][0]["resources"]
        requested = resources["limits"] | resources.get("requests", {})
        return float(requested["cpu"]), float(requested["memory"].removesuffix("Gi"))

    autoscaler = (0.5, 0.5)
    for group in cluster_of(manifest)["workerGroupSpecs"]:
        pods = autoscaler, requests(cluster_of(manifest)["headGroupSpec"]), requests(group)
        assert sum(cores for cores, _ in pods) <= 3  # Kubernetes itself takes a part of the four cores and 16 GiB.
        assert sum(memory_gib for _, memory_gib in pods) <= 13


@pytest.mark.parametrize(
    ("drain", "has_head", "code"),
    [("sleep 1.5", True, 0), ("exit 1", True, 1), ("exit 2", False, 0), ("exec sleep 600", False, 0)],
)
def test_a_members_last_hook_fails_only_if_the_cluster_goes_on(drain: str, has_head: bool, code: int) -> None:
    *shell, script = MEMBERS[0]["template"]["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    with socket.socket() as head:
        head.bind(("127.0.0.1", 0))
        if has_head:
            head.listen()
        setup = f"RAY_ADDRESS=127.0.0.1:{head.getsockname()[1]}; concoord() {{ {drain}; echo drained; }}"
        done = subprocess.run([*shell, f"{setup}\n{script}"], capture_output=True, timeout=60, check=False)
    assert done.returncode == code
    assert (b"drained" in done.stdout) == (has_head and code == 0)


def test_the_image_has_the_tested_ray_and_is_made_of_existing_files() -> None:
    version, dockerfile = CLUSTER["spec"]["rayVersion"], (FILES / "Dockerfile").read_text()
    assert cluster_of(SERVICE)["rayVersion"] == cluster_of(JOB)["rayVersion"] == version
    assert f"FROM rayproject/ray:{version}-" in dockerfile
    assert f"ray=={version}" in (ROOT / "constraints.txt").read_text()
    copied = " ".join(re.findall(r"^COPY \S+ (.+) \S+$", dockerfile, re.MULTILINE)).split()
    assert "concoord_ray" in copied
    assert all((ROOT / name).exists() for name in copied)


@pytest.mark.ray
@pytest.mark.weekly
@pytest.mark.timeout(900)
def test_the_hooks_start_update_and_restart_an_ensemble(tmp_path: Path) -> None:
    run_behind_filters(start_update_and_restart, tmp_path)


@pytest.mark.ray
@pytest.mark.weekly
@pytest.mark.timeout(900)
def test_the_state_passes_from_a_job_through_a_rollback_and_an_update_of_the_service(tmp_path: Path) -> None:
    run_behind_filters(run_job_and_update_service, tmp_path)


def claim_of(group: dict[str, Any]) -> str:
    (volume,) = group["template"]["spec"]["volumes"]
    return str(volume["persistentVolumeClaim"]["claimName"])


class Pod(Host):
    """A pod of a group, which runs ``ray start --block`` as KubeRay would have it."""

    _numbers = itertools.count(2)

    def __init__(self, group: dict[str, Any], head: Pod | None = None, *, archive: str = "", redis: str = "") -> None:
        """``redis`` is the ``redisAddress`` in the cluster's ``gcsFaultToleranceOptions``."""
        (self._container,) = group["template"]["spec"]["containers"]
        address = f"{head.address if head else '127.0.0.1'}:6379"
        variables = {each["name"]: each["value"] for each in self._container["env"]} | {"RAY_ADDRESS": address}
        mounts = {mount["mountPath"]: claim_of(group) for mount in self._container.get("volumeMounts", ())}
        if archive:
            variables["CONCOORD_ARCHIVE"] = archive
        elif "CONCOORD_ARCHIVE" in variables:  # A shared directory stands in for the bucket.
            mounts["/srv/bucket"], variables["CONCOORD_ARCHIVE"] = "bucket", "file:///srv/bucket"
        if redis and head:
            variables["RAY_gcs_rpc_server_reconnect_timeout_s"] = "600"
        elif redis:
            variables["RAY_REDIS_ADDRESS"] = redis
        variables["PYTHONPATH"] = f"{FILES}:{ROOT}"
        setup = "mount -t tmpfs none /srv"
        for path, name in mounts.items():
            setup += f"; mkdir -p {OWN / name} {path}; mount --bind {OWN / name} {path}"
        super().__init__(next(self._numbers), variables, f"{setup}; mount -o remount,ro /srv")
        allowed = (each for rule in POLICY["ingress"] for each in rule["ports"])
        self.open_only(*(f"{each['port']}-{each.get('endPort', each['port'])}" for each in allowed))
        options = [f"--{name}={value}" for name, value in group["rayStartParams"].items()]
        options += [f"--labels={name}={value}" for name, value in group.get("labels", {}).items()]
        options.append(f"--address={address}" if head else "--head --include-dashboard=false")
        self.run_hook("postStart")  # It may run before the container's command.
        self._ray = self.start_ray(" ".join(options))

    def start_load(self) -> subprocess.Popen[bytes]:
        load = self.start(shlex.join(["python", "-c", LOAD]))
        until(lambda: self.attempt(f"test -e {OWN}/running")[0] == 0, PATIENCE_S, 0.2)
        return load

    def end_load(self, load: subprocess.Popen[bytes]) -> None:
        self.run(f"rm {OWN}/running")
        assert load.wait(PATIENCE_S) == 0, self.log.read_text()

    def follow(self, title: str) -> None:
        """Run the commands that a section of the manual gives to the head."""
        commands = re.sub(r"kubectl exec .*? -- ", "", printed(title)[0])
        self.run(f"cd {OWN}; {commands}")

    def await_ready(self) -> None:
        command = shlex.join(self._container["startupProbe"]["exec"]["command"])
        until(lambda: self.attempt(command)[0] == 0, 2 * PATIENCE_S, 1.0)

    def delete(self, before_kill: Callable[[], None] = lambda: None) -> None:
        self.run_hook("preStop")
        before_kill()
        self.run(f"kill $(cat {OWN}/pid)")
        self._ray.wait(PATIENCE_S)
        self.off()

    def run_hook(self, name: str) -> None:
        if hook := self._container.get("lifecycle", {}).get(name):
            self.run(shlex.join(hook["exec"]["command"]))


def start_update_and_restart() -> None:
    # Shorten Ray's own wait of 30 s after SIGTERM.
    os.environ.update({"RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "1"})
    head = Pod(HEAD)
    members = [Pod(group, head) for group in MEMBERS]
    members[0].await_ready()
    head.run(AWAIT_START)
    assert "visits: 1" in head.run(VISIT)

    load = head.start_load()
    for index, group in enumerate(MEMBERS):
        members[index].delete()
        if index == 1:
            assert head.attempt(f"{AWAIT_UPDATE} --timeout 0")[0] == 1, "the update must wait for the new pod"
            shutil.rmtree(OWN / claim_of(group))
        members[index] = Pod(group, head)
        head.run(AWAIT_UPDATE)
    head.end_load(load)
    assert "visits: 2" in head.run(VISIT)

    for pod in (head, *members):
        pod.off()
    head = Pod(HEAD)
    workers = [Pod(WORK, head), Pod(WORK, head)]  # Three nodes, and none of them has the data.
    until(lambda: "0 of 3 nodes have joined" in head.log.read_text(), PATIENCE_S)
    assert "CONCOORD_IMPLICIT_START=0 forbids" in workers[0].attempt(VISIT)[1]
    members = [Pod(group, head) for group in MEMBERS[1:]]  # The first was on the head's node, which is still away.
    until(lambda: "Ensemble 'default' runs" in head.log.read_text(), PATIENCE_S)
    assert "visits: 3" in workers[0].run(VISIT)
    members.append(Pod(MEMBERS[0], head))
    members[0].await_ready()

    head.follow("Back up")
    assert "visits: 4" in head.run(VISIT)
    head.follow("Recover from a backup")
    assert "visits: 4" in head.run(VISIT)

    with ThreadPoolExecutor() as pool:  # The cluster is deleted. Its head ends while the members wait for each other.
        hooks = [pool.submit(member.run_hook, "preStop") for member in members]
        head.run(shlex.join(["python", "-c", AWAIT_DRAINS]))
        head.off()
        for hook in hooks:
            hook.result()


def run_job_and_update_service() -> None:
    os.environ.update({"RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "1"})
    job = Pod(cluster_of(JOB)["headGroupSpec"])
    assert "visits: 1" in job.run(JOB["spec"]["entrypoint"])
    job.delete()

    def service_head() -> Pod:
        head = Pod(cluster_of(SERVICE)["headGroupSpec"])
        until(lambda: "Ensemble 'default' runs" in head.log.read_text(), PATIENCE_S)
        return head

    blue = service_head()
    load = blue.start_load()
    failed = service_head()
    assert "visits: 2" in failed.run(VISIT)
    failed.delete()
    blue.end_load(load)

    green = service_head()
    worker = Pod(cluster_of(SERVICE)["workerGroupSpecs"][0], green)
    load = worker.start_load()
    assert "visits: 3" in blue.run(VISIT)
    blue.delete()
    assert "visits: 4" in worker.run(VISIT)
    worker.end_load(load)
    assert all("did not shut down gracefully" not in pod.log.read_text() for pod in (blue, green))
