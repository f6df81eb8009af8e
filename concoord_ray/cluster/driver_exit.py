"""Bring the archives of a cluster up to date before a driver ends, because the cluster may end with it.

A driver that has started its own Ray stops the ensembles with archives, which releases those archives. Any other driver
waits until the archives have a snapshot that includes its calls, and leaves the ensembles running.

Ray has no hook that runs before ``ray.shutdown`` while Ray can still be used. So that function is wrapped, in processes
that use an archive.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import ray

from concoord_ray.cluster import actors, ownership, records
from concoord_ray.cluster.attachment import attachments, detach
from concoord_ray.cluster.members import await_archive, stop
from concoord_ray.cluster.records import Plan
from concoord_ray.cluster.settings import variable_of
from concoord_ray.errors import ConcoordError
from concoord_ray.ray_private import is_worker, worker_id

logger = logging.getLogger(__name__)

_RELEASE_TIMEOUT_S = 120.0
_FLUSH_TIMEOUT_S = 30.0
#: A driver that does not end the run waits for a snapshot only if the state is no larger than this.
_SNAPSHOT_BYTES = 64 << 20
_PID = os.getpid()
#: The id of the connection to Ray on which this process has used an archive.
_watched_id = b""


def watch_exit() -> None:
    """Arrange to bring all archives up to date before ``ray.shutdown`` or the end of this process. Safe to repeat."""
    global _watched_id  # noqa: PLW0603
    _watched_id = worker_id()
    _wrap_shutdown()


@functools.cache
def _wrap_shutdown() -> None:
    disconnect = ray.shutdown

    @functools.wraps(disconnect)
    def shutdown(*arguments: Any, **more: Any) -> None:
        try:
            _leave()
        finally:
            disconnect(*arguments, **more)

    ray.shutdown = shutdown


def _is_in_environment() -> bool:
    """Return whether ``CONCOORD_ARCHIVE`` is set, which gives every ensemble an archive.

    A task may then start an ensemble with an archive, even though this process has never used one.
    """
    return bool(os.environ.get(variable_of("archive"), "").strip())


def _leave() -> None:
    if os.getpid() != _PID or not worker_id() or is_worker():
        return
    is_attached = any(each.plan.config.archive and each.is_usable() for each in attachments())
    if not (is_attached or _watched_id == worker_id() or _is_in_environment()):
        return
    is_last = _has_started_ray()
    # The ``concoord`` command uses this namespace. It only observes the ensembles, so it does not wait for an archive.
    if not is_last and ray.get_runtime_context().namespace == records.NAMESPACE:
        return
    for plan in filter(None, map(records.find_plan, records.plan_names())):
        try:
            if plan.config.archive:
                _leave_run(plan, is_last=is_last)
        except ConcoordError as error:
            logger.critical("this driver ends before the archive has all that was acknowledged: %s", error)


def _leave_run(plan: Plan, *, is_last: bool) -> None:
    until_s = time.monotonic() + (_RELEASE_TIMEOUT_S if is_last else _FLUSH_TIMEOUT_S)
    if records.find_view(plan) is None:  # The members that serve this process are in another cluster.
        for each in attachments():
            if each.plan.run_id == plan.run_id and each.is_usable():
                await_archive(each.client, _FLUSH_TIMEOUT_S)
    if is_last:
        stop(plan, until_s)
    elif records.find_view(plan) is not None:
        detach(plan.name)
        ownership.checkpoint(plan, until_s, _SNAPSHOT_BYTES)


def _has_started_ray() -> bool:
    """Return whether the cluster is this process's own: it has one node, and its GCS is a child of this process."""
    session = f"--session-name={ray.get_runtime_context().get_session_name()}"
    return any("gcs_server" in each and session in each for each in _children()) and len(actors.alive_nodes()) == 1


def _children() -> list[str]:
    """Return the command lines of this process's children."""
    if sys.platform == "linux":
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # The process has ended.
                if int((path / "stat").read_bytes().rpartition(b")")[2].split()[1]) == _PID:
                    found.append((path / "cmdline").read_bytes().decode(errors="replace"))
    else:
        listed = subprocess.run(["ps", "-Aww", "-o", "ppid=,args="], capture_output=True, text=True, check=False)
        found = [line for line in listed.stdout.splitlines() if line.split()[:1] == [str(_PID)]]
    return found


atexit.register(_leave)  # It runs before the handlers of Ray and of the attachments, which were registered earlier.
if _is_in_environment():
    _wrap_shutdown()
