"""Follow ``deploy/kuberay/README.md`` in one namespace of a real Kubernetes, with nothing but ``kubectl``."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.integration.waiting import until

FILES = Path(__file__).resolve().parents[2] / "deploy" / "kuberay"
ON_HEAD = "kubectl exec svc/concoord-head-svc -c ray --"
#: Marks a RayCluster as one that the tests have made.
LABEL = "concoord-trial"
PATIENCE_S = 900.0

#: Holds a lock and counts, until its standard input has a line or ends.
CLIENT = """
import select, sys, concoord_ray as concoord
counter = concoord.Counter.options(name="counted", get_if_exists=True).remote()
lock = concoord.Lock.options(name="held", get_if_exists=True).remote()
with lock as token:
    print("token", token, flush=True)
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        print("count", counter.increment(), flush=True)
    assert [holder.token for holder in lock.inspect().holders] == [token]
"""


def printed(title: str) -> list[str]:
    """Return the blocks of commands in a section of the page."""
    (section,) = re.findall(rf"(?ms)^#+ {title}\n(.*?)(?=^#|\Z)", (FILES / "README.md").read_text())
    return re.findall(r"(?ms)^```\n(.*?)^```$", section)


class Namespace:
    """A shell whose ``kubectl`` always names one context and namespace. Its directory has copies of the manifests."""

    def __init__(self, context: str, name: str, directory: Path) -> None:
        self.name = name
        self._directory = directory
        self._flags = shlex.join([f"--context={context}", f"--namespace={name}"])

    def set_image(self, image: str) -> None:
        """Copy the manifests, with this image."""
        copies = self._directory / "deploy" / "kuberay"
        copies.mkdir(parents=True, exist_ok=True)
        start = "kind: RayCluster\nmetadata:\n"
        for path in FILES.glob("*.yaml"):
            text = re.sub(r"&image .*", f"&image {image}", path.read_text())
            (copies / path.name).write_text(text.replace(start, f'{start}  labels: {{{LABEL}: "yes"}}\n'))

    @contextlib.contextmanager
    def _shell(self, commands: str, **streams: Any) -> Iterator[subprocess.Popen[str]]:
        script = f'kubectl() {{ command kubectl {self._flags} "$@"; }}\n{commands}'
        arguments = ["bash", "-ec", script]
        with subprocess.Popen(arguments, cwd=self._directory, text=True, start_new_session=True, **streams) as shell:
            try:
                yield shell
            finally:
                if shell.poll() is None:
                    os.killpg(shell.pid, signal.SIGKILL)

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        """Run shell commands, up to the first that fails."""
        sys.stderr.write(f"{time.strftime('%X')} $ {commands.strip()}\n")
        with self._shell(commands, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as shell:
            output, errors = shell.communicate(timeout=2 * PATIENCE_S)
        sys.stderr.write(errors)
        return subprocess.CompletedProcess(commands, shell.returncode, output, errors)

    def run(self, commands: str) -> str:
        """Run shell commands that must succeed, and return their output."""
        done = self.attempt(commands)
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout

    def get(self, what: str) -> list[Any]:
        """Return the objects of a kind."""
        return list(json.loads(self.run(f"kubectl get {what} -o json"))["items"])

    def members(self) -> list[Any]:
        return self.get("pods -l app=concoord-member")

    def status(self) -> Any:
        output = self.run(f"{ON_HEAD} concoord status --json --wait-ready")
        (shown,) = re.findall(r"(?ms)^\{$.*^\}$", output)  # Ray may say something before it, and after.
        return json.loads(shown)

    def await_whole(self) -> None:
        """Wait until both Kubernetes and the ensemble can do without any one member pod."""

        def is_ready(pod: Any) -> bool:
            conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
            return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

        until(lambda: sum(map(is_ready, self.members())) == 3, PATIENCE_S, 5.0)
        self.run("kubectl wait pdb/concoord-members --for=jsonpath='{.status.disruptionsAllowed}'=1 --timeout=5m")
        self.run(f"{ON_HEAD} concoord status --wait-ready --tolerate 1 --timeout {PATIENCE_S:g}")

    def evict(self, pod: Any) -> subprocess.CompletedProcess[str]:
        """Ask once for a pod's eviction, as a drain does."""
        name = pod["metadata"]["name"]
        body = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        url = f"/api/v1/namespaces/{self.name}/pods/{name}/eviction"
        return self.attempt(f"kubectl create --raw {url} -f - <<< '{body}'")

    @contextlib.contextmanager
    def client(self, *, survives: bool = True) -> Iterator[Answers]:
        """Run ``CLIENT`` on the head during the block, and check that it has counted without a gap or a repetition.

        If it ``survives``, it must still count after the block, and have had the lock all the time.
        """
        answers = Answers(self._directory / f"client-{time.time_ns()}.log")
        command = f"{ON_HEAD.replace('exec', 'exec -i')} python -c {shlex.quote(CLIENT)}"
        with answers.log.open("w") as log, self._shell(command, stdin=subprocess.PIPE, stdout=log) as shell:

            def await_counts() -> None:
                wanted = len(answers.counts) + 10
                until(lambda: len(answers.counts) >= wanted or shell.poll() is not None, PATIENCE_S, 0.5)
                assert shell.poll() is None, "the client has ended; see the captured output"

            await_counts()
            yield answers
            if survives:
                await_counts()
            shell.communicate("stop\n", PATIENCE_S)
            assert shell.returncode == 0 or not survives
        counts = answers.counts
        assert counts == list(range(counts[0], counts[-1] + 1))


class Answers:
    """The output of one client."""

    def __init__(self, log: Path) -> None:
        self.log = log

    @property
    def token(self) -> int:
        return int(re.findall(r"(?m)^token (\d+)\n", self.log.read_text())[0])

    @property
    def counts(self) -> list[int]:
        return [int(count) for count in re.findall(r"(?m)^count (\d+)\n", self.log.read_text())]
