"""The commands of ``deploy/kuberay/README.md`` work as printed on a real Kubernetes.

These tests drain a node, so only ``make kubernetes`` runs them: by itself, pytest collects no file of this name.
Each test begins and ends with a whole ensemble, and so can run alone.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.deploy.kubectl import LABEL, ON_HEAD, PATIENCE_S, Namespace, printed
from tests.integration.waiting import until

pytestmark = pytest.mark.timeout(3600)

CONTEXT, NAMESPACE, IMAGE, NEW_IMAGE, KEEP = (
    os.environ.get(f"TRIAL_{name}", "") for name in ("CONTEXT", "NAMESPACE", "IMAGE", "NEW_IMAGE", "KEEP")
)
DELETE_ALL = """
kubectl delete --ignore-not-found -f deploy/kuberay/cluster.yaml --cascade=foreground
kubectl delete --ignore-not-found -f deploy/kuberay/volumes.yaml -f deploy/kuberay/network-policy.yaml
kubectl delete --ignore-not-found secret/concoord-token
"""


@pytest.fixture(scope="module")
def kube(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """The user's namespace, in which the RayCluster has been started."""
    if not all((CONTEXT, NAMESPACE, IMAGE, NEW_IMAGE)) or IMAGE == NEW_IMAGE:
        pytest.exit(
            "Name a disposable cluster, and two tags of the image: "
            "make kubernetes CONTEXT=... NAMESPACE=... IMAGE=... NEW_IMAGE=..."
        )
    kube = Namespace(CONTEXT, NAMESPACE, tmp_path_factory.mktemp("desk"))
    is_kept = KEEP == "1" and bool(kube.get(f"rayclusters -l {LABEL}"))
    names = kube.run("kubectl get rayclusters,pods,pvc,secrets,pdb,networkpolicies -o name").split()
    if not is_kept and (ours := [name for name in names if "/concoord" in name]):
        pytest.exit(f"The namespace {NAMESPACE} already has {', '.join(ours)}. Nothing was changed. Name another one.")
    if (n_nodes := sum(not node["spec"].get("taints") for node in kube.get("nodes"))) != 3:
        pytest.exit(f"{n_nodes} nodes take pods, and the drain is a test of three. Add, cordon or uncordon nodes.")
    kube.set_image(IMAGE)
    try:
        if not is_kept:
            _install, start = printed("Start")
            kube.run(start)
        kube.await_whole()
        yield kube
    finally:
        if KEEP != "1":
            kube.run(DELETE_ALL)


def images_of(pods: list[Any]) -> set[str]:
    return {pod["spec"]["containers"][0]["image"] for pod in pods}


def volumes_of(kube: Namespace) -> set[str]:
    return {claim["spec"]["volumeName"] for claim in kube.get("pvc concoord-0 concoord-1 concoord-2")}


def check_hooks(kube: Namespace, pods: list[Any]) -> None:
    """Check that the ``preStop`` hook of none of these pods has failed."""
    failed = {event["involvedObject"]["name"] for event in kube.get("events --field-selector reason=FailedPreStopHook")}
    assert not failed & {pod["metadata"]["name"] for pod in pods}


def test_the_start_gives_an_ensemble_on_three_nodes(kube: Namespace) -> None:
    assert len({pod["spec"]["nodeName"] for pod in kube.members()}) == 3
    with kube.client():
        first, second = re.findall(r"visits: (\d+)", kube.run(2 * printed("Use")[0]))
    assert int(second) == int(first) + 1


def test_an_update_keeps_the_count_and_the_lock(kube: Namespace) -> None:
    old = kube.members()
    image = IMAGE if images_of(old) == {NEW_IMAGE} else NEW_IMAGE
    kube.set_image(image)
    with kube.client():
        kube.run(printed("Update the image")[0])
        kube.await_whole()
    assert images_of(kube.members()) == {image}
    check_hooks(kube, old)


def test_the_leader_may_be_evicted_but_no_second_member(kube: Namespace) -> None:
    with kube.client():
        pods = {pod["status"]["podIP"]: pod for pod in kube.members()}
        leader = pods.pop(kube.status()["leader"]["address"].rpartition(":")[0])
        assert kube.evict(leader).returncode == 0
        for other in pods.values():
            assert "disruption budget" in kube.evict(other).stderr
        kube.await_whole()
    check_hooks(kube, [leader])


def test_two_members_continue_while_the_heads_node_is_drained(kube: Namespace) -> None:
    (head,) = kube.get("pods -l ray.io/cluster=concoord,ray.io/node-type=head")
    node = head["spec"]["nodeName"]
    try:
        with kube.client(survives=False) as before:
            kube.run(f"NODE={node}\n{printed('A node is drained')[0]}")
        until(lambda: kube.attempt(f"{ON_HEAD} concoord status").returncode == 0, PATIENCE_S, 10.0)
        with kube.client() as after:
            assert sorted(pod["status"]["phase"] for pod in kube.members()) == ["Pending", "Running", "Running"]
            kube.run(f"kubectl uncordon {node}")
            kube.await_whole()
    finally:
        kube.run(f"kubectl uncordon {node}")
    assert after.counts[0] - before.counts[-1] in (1, 2)  # The first client may have died before its last answer.
    assert after.token > before.token


def test_a_lost_volume_is_filled_by_the_other_members(kube: Namespace) -> None:
    old = volumes_of(kube)
    with kube.client():
        kube.run(printed("A volume is lost")[0])
        kube.await_whole()
    assert len(volumes_of(kube) - old) == 1


def test_a_new_cluster_recovers_from_the_backup(kube: Namespace) -> None:
    with kube.client() as before:
        old = kube.members()
    kube.run(printed("Back up")[0])
    delete, create = printed("Replace the cluster")
    kube.run(delete)
    kube.run("kubectl delete -f deploy/kuberay/volumes.yaml")
    kube.run(create)
    assert "counted" not in kube.run(f"{ON_HEAD} concoord ls")
    kube.run(printed("Recover from a backup")[0])
    with kube.client() as after:
        kube.await_whole()
    assert after.counts[0] == before.counts[-1] + 1
    assert after.token > before.token
    check_hooks(kube, old)
