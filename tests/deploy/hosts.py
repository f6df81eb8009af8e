"""Hosts for Ray nodes, made of Linux namespaces, with a network that nftables can cut. Needs root.

``run_isolated`` runs a scenario on a first host, which has the switch. Each host has its own address, processes, and
temporary directory for Ray. The network has no way out, and all processes end with the scenario.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from tests.integration.drivers import last_error
from tests.integration.waiting import until

ROOT = Path(__file__).resolve().parents[2]
FIRST = "192.0.2.1"
PATIENCE_S = 180.0
_NAMESPACES = ("--net", "--mount", "--pid", "--uts")
_UNSHARE = ("setpriv", "--pdeathsig", "KILL", "unshare", "--fork", "--kill-child", "--mount-proc", *_NAMESPACES)
#: Each host's own directory appears here: a short path, for Ray's sockets.
OWN = Path("/run")


def require(*programs: str) -> None:
    """Skip the test unless these programs are installed. In CI, which installs them, fail."""
    if missing := [program for program in programs if shutil.which(program) is None]:
        assert "CI" not in os.environ, missing
        pytest.skip(f"install {', '.join(missing)}")


def run_isolated(scenario: Callable[[], None], directory: Path, *, needs: str = "true") -> None:
    """Run a module's function on the first host. Skip the test if the command ``needs`` fails in such a host."""
    require("setpriv", "unshare", "nsenter", "ip")
    tried = subprocess.run([*_UNSHARE, "sh", "-c", needs], capture_output=True, text=True, timeout=60, check=False)
    if tried.returncode:
        pytest.skip(f"this machine allows no such hosts: {tried.stderr.strip()}")
    script = f"""
        mount --bind "$1" {OWN}
        ip link set lo up
        ip link add lan address 02:00:00:00:00:01 type bridge
        ip addr add {FIRST}/24 dev lan
        ip link set lan up
        ip route add default dev lan
        "$2" -u -c 'from {scenario.__module__} import {scenario.__name__} as run; run()'
    """
    variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    variables = {name: value for name, value in variables.items() if not name.startswith(("RAY_", "CONCOORD_"))} | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "RAY_TMPDIR": str(OWN),
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": "of-this-test",
        "PYTHONUNBUFFERED": "1",
        "PYTHONDONTWRITEBYTECODE": "",
        "RAY_worker_niceness": "0",  # By default, every other process of the machine comes before Ray's workers.
        "RES_OPTIONS": "attempts:0",  # There is no name server to wait for.
    }
    command = [*_UNSHARE, "sh", "-ec", script, "sh", str(directory), sys.executable]
    log = directory / "stderr.log"
    with log.open("wb") as stderr:
        code = subprocess.call(
            command,
            cwd=ROOT,
            env=variables,
            stdin=subprocess.DEVNULL,
            stderr=stderr,
            start_new_session=True,
            timeout=1700,
        )
    sys.stderr.write(written := log.read_text(errors="replace"))
    assert code == 0, f"{last_error(written)}; see the captured output, and the logs in {directory}"


def run_behind_filters(scenario: Callable[[], None], directory: Path) -> None:
    """Run a scenario whose hosts filter packets. Skip the test if they may not."""
    require("nft")
    run_isolated(
        scenario, directory, needs="nft 'add table ip t; add chain ip t c { type filter hook input priority 0; }'"
    )


class Host:
    """One host. Number 1 is the first, on which the scenario itself runs; any other is started."""

    def __init__(self, number: int, variables: Mapping[str, str] | None = None, setup: str = "true") -> None:
        """The command ``setup`` runs while the host still sees the first host's ``OWN``."""
        self.address = f"{FIRST.rpartition('.')[0]}.{number}"
        self._variables = {**os.environ, **(variables or {})}
        self._enter: tuple[str, ...] = ()
        self.log = OWN / f"host{number}.log"
        if self.address == FIRST:
            return
        name = f"host{number}"
        script = f"exec >> {self.log}; {setup}; hostname {name}; mkdir {OWN / name}; mount --bind {OWN / name} {OWN}"
        self._process = subprocess.Popen([*_UNSHARE, "sh", "-ec", f"{script}; touch {OWN}/up; sleep infinity & wait"])
        until((OWN / name / "up").exists)
        self.pid = int(Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text())
        self._enter = ("nsenter", "--target", str(self.pid), *_NAMESPACES)
        Host(1).run(f"ip link add {name} type veth peer name eth0 netns {self.pid}; ip link set {name} master lan up")
        self.run(f"ip link set lo up; ip link set eth0 up; ip addr add {self.address}/24 dev eth0")
        self.run("ip route add default dev eth0")

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Start a shell command in the background."""
        with self.log.open("ab") as log:
            return subprocess.Popen([*self._enter, "bash", "-ec", command], env=self._variables, stdout=log, stderr=log)

    def start_ray(self, options: str) -> subprocess.Popen[bytes]:
        """Run ``ray start --block``, with its pid in the file ``pid`` of ``OWN``. Return when the node is up.

        A node gives up if its agent needs 15 s to start, as on a busy machine. It is then started again.
        """
        small = "--object-store-memory=80000000 --disable-usage-stats"
        command = f"echo $$ > {OWN}/pid; exec {sys.executable} $(command -v ray) start --block {small} {options}"

        def is_over() -> bool:
            return process.poll() is not None or "block forever" in self.log.read_text()

        for _ in range(3):
            process = self.start(command)
            until(is_over, PATIENCE_S)
            if process.poll() is None:
                return process
        raise AssertionError(self.log.read_text())

    def attempt(self, command: str) -> tuple[int, str]:
        """Run a shell command, and return its exit code and output."""
        with tempfile.TemporaryFile("w+") as out:  # A pipe would also wait for background processes.
            arguments = [*self._enter, "bash", "-ec", command]
            code = subprocess.call(arguments, env=self._variables, stdout=out, stderr=out, timeout=PATIENCE_S)
            out.seek(0)
            return code, out.read()

    def run(self, command: str) -> str:
        """Run a shell command that must succeed, and return its output."""
        code, output = self.attempt(command)
        assert code == 0, f"{command} on {self.address} ended with {code}:\n{output}"
        return output

    def drop(self, match: str) -> None:
        """Drop the incoming packets that match an expression of nftables."""
        chain = "add table ip cut; add chain ip cut in { type filter hook input priority 0; }"
        self.run(f"nft '{chain}; add rule ip cut in {match} drop'")

    def open_only(self, *ports: str) -> None:
        """Let other hosts connect only to these TCP ports, or ranges such as "10-20"."""
        self.heal()
        self.drop(f"iifname != lo tcp flags & (syn | ack) == syn tcp dport != {{ {', '.join(ports)} }}")

    def heal(self) -> None:
        """Drop no more packets."""
        self.run("nft 'add table ip cut; delete table ip cut'")

    def off(self) -> None:
        """End all its processes at once."""
        os.kill(self.pid, signal.SIGKILL)
        self._process.wait(PATIENCE_S)
