"""Assumptions about the command lines of Ray's processes on this machine: raylets, the GCS and the autoscaler.

Importing this module does not import Ray. The ``concoord`` command uses it to determine ``RAY_AUTH_MODE``, which Ray
reads at import time.
"""

from __future__ import annotations

import contextlib
import enum
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from concoord_ray.interpreter.process_stat import read_stat
from concoord_ray.on_ray.ray_private import signs_of_change

_GCS = "--gcs-address="
_PS_TIMEOUT_S = 30.0


def user_clusters() -> dict[str, bool]:
    """Find the clusters in which this user has a node on this machine.

    The result maps each cluster's GCS address to whether that node was started with RAY_AUTH_MODE=token. Ray's own
    record of the current cluster cannot be trusted, since it is a file that every user may replace.

    If Ray's internals change: none is found, and the ``concoord`` command asks for ``--address``.
    """
    clusters = {}
    for words in _read_proc() if sys.platform == "linux" else _ask_ps():  # A process's arguments and environment.
        if words and words[0].endswith("/raylet"):
            for word in words:
                if word.startswith(_GCS):
                    clusters[word.removeprefix(_GCS)] = "RAY_AUTH_MODE=token" in words
    return clusters


def _read_proc() -> Iterator[list[str]]:
    """Yield the arguments and then the environment of each raylet of this user. Many containers have no ``ps``."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has ended.
            if process.stat().st_uid == os.geteuid() and (process / "comm").read_bytes() == b"raylet\n":
                yield os.fsdecode((process / "cmdline").read_bytes() + (process / "environ").read_bytes()).split("\0")


def _ask_ps() -> Iterator[list[str]]:
    """Yield the arguments and then the environment of each process of this user."""
    listed = subprocess.check_output(["ps", "xeww", "-o", "command="], timeout=_PS_TIMEOUT_S)
    return (line.split() for line in os.fsdecode(listed).splitlines())


def _commands() -> Iterator[tuple[int, list[str]]]:
    """Yield the parent's pid and the arguments of each process on this machine."""
    if sys.platform == "linux":
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # The process has ended.
                parent = read_stat(int(process.name)).parent
                yield parent, os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    else:
        listed = subprocess.check_output(["ps", "-Aww", "-o", "ppid=,args="], timeout=_PS_TIMEOUT_S)
        yield from ((int(words[0]), words[1:]) for words in map(str.split, os.fsdecode(listed).splitlines()))


def worker_ports(node_id: str) -> Sequence[int]:
    """Return the ports that the raylet of a node on this machine gives to workers. Empty if they take any free port.

    The ensemble's members listen among these ports by default, so that a firewall needs no rules beyond Ray's.

    If Ray's internals change: the result is empty. Members then take any free port, unless ``init`` is given ``ports``.
    """
    try:
        raylets = [words for _, words in _commands() if f"--node_id={node_id}" in words]
        options = dict(_name_and_value(word) for words in raylets for word in words)
        low = int(options["--min_worker_port"])
        high = int(options["--max_worker_port"])
    except signs_of_change():
        return ()
    if listed := options.get("--worker_port_list"):
        return [int(port) for port in listed.split(",")]
    return range(low, (high or 65535) + 1) if low else ()  # Ray passes 0 for a bound that is not set.


def _name_and_value(option: str) -> tuple[str, str]:
    name, _, value = option.partition("=")
    return name, value


def is_client_server() -> bool:
    """Return whether this process is the driver that Ray starts for a connection of Ray Client.

    If Ray's internals change: return False. Results of ``.remote()`` then reach the client as copies of its classes.
    """
    main = getattr(sys.modules.get("__main__"), "__spec__", None)
    return getattr(main, "name", "") == "ray.util.client.server.__main__"


def _is_gcs(words: list[str], session: str) -> bool:
    return f"--session-name={session}" in words and any(word.endswith("gcs_server") for word in words)


def has_started_gcs(session: str) -> bool:
    """Return whether the GCS of the Ray session with this name is a child of this process.

    If Ray's internals change: return False. A script that has started its own Ray then leaves its archive complete but
    not released, and the next start waits for ``archive_takeover_s``.
    """
    return any(parent == os.getpid() and _is_gcs(words, session) for parent, words in _commands())


class MonitorMode(str, enum.Enum):
    """The mode of Ray's monitor, the process of ``ray start --head`` that runs the autoscaler (version 1 or 2)."""

    #: With ``--autoscaling-config``, as by ``ray up``.
    SCALING = "scaling"
    #: By default the monitor only serves ``ray status``. In the GCS it looks just like one that scales.
    READ_ONLY = "read-only"
    #: With ``--no-monitor``. KubeRay passes that exactly if it runs the autoscaler in a container of its own.
    ABSENT = "absent"


def monitor_mode(session: str) -> MonitorMode | None:
    """Detect an autoscaler from the command lines of the head's processes. Return None if these are not visible.

    ``session`` is the name of Ray's session. The mode can be read as soon as the head has started, long before an
    autoscaler first reports.

    If Ray's internals change: no autoscaler is noticed. Members spread over all nodes, and keep them from scaling down.
    """
    commands = [words for _, words in _commands()]
    gcs = [word for words in commands if _is_gcs(words, session) for word in words]
    logs = next((word.removeprefix("--log_dir=") for word in gcs if word.startswith("--log_dir=")), None)
    if logs is None:
        return None
    # Ray's monitor process runs the autoscaler. It belongs to this session if it shares the GCS's log directory.
    for words in commands:
        if f"--logs-dir={logs}" in words and any(word.endswith("/monitor.py") for word in words):
            is_scaling = any(word.startswith("--autoscaling-config=") for word in words)
            return MonitorMode.SCALING if is_scaling else MonitorMode.READ_ONLY  # By default it only reports.
    return MonitorMode.ABSENT  # ``--no-monitor``, which KubeRay passes if it runs the autoscaler in another container.
