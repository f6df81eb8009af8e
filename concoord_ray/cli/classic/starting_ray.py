"""Start a Ray cluster on this machine for ``concoord replica``, if the user has none. Only that user can use it."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from concoord_ray.cli.classic.private_files import private_directory
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.caller.ray_connection import connect, find_cluster
from concoord_ray.on_ray.token_files import provide_rays_token

_RAY_PORT = 6379


def connect_or_start(address: str) -> None:
    """Connect to Ray. If no address is given and this user has no cluster on this machine, first start a cluster.

    That cluster keeps running after the command has exited.
    """
    if address == "auto" and not os.environ.get("RAY_ADDRESS"):
        with (_ray_directory() / "starting.lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Of several concurrent commands, only the first starts Ray.
            if not _has_local_cluster():
                print(
                    "No Ray cluster of yours runs on this machine: starting one, which goes on when this command ends. "
                    "To stop it, and lose all objects that have no storage or archive: ray stop. An archive then "
                    "lacks the last calls, unless 'concoord shutdown' came first.",
                    flush=True,
                )
                address = start_ray()
    connect(address)


def _has_local_cluster() -> bool:
    try:
        find_cluster("auto")
    except ConfigurationError:
        return False
    return True


def start_ray() -> str:
    """Start a Ray cluster on this machine, in the background; return its address. Raises ConfigurationError.

    Token authentication is enabled unless ``RAY_AUTH_MODE`` says otherwise, because before 2.61 Ray lets anyone run
    code by default.
    """
    if os.environ.setdefault("RAY_AUTH_MODE", "token").lower() == "token":
        provide_rays_token()
    port = _free_port(_RAY_PORT) or _free_port(0)  # Ray's default port if it is free, else any.
    exit_code, output_text = _run_ray(
        "start", "--head", f"--port={port}", "--include-dashboard=false", "--disable-usage-stats"
    )
    if exit_code:
        reason = output_text.splitlines()[-1] if output_text else f"'ray start' has ended with {exit_code}"
        raise ConfigurationError(f"No Ray cluster runs on this machine, and none can be started: {reason}")
    return f"127.0.0.1:{port}"


def _ray_directory() -> Path:
    """Return a private directory for a new Ray cluster's files. The directories that Ray creates are world-writable."""
    short = tempfile.gettempdir() if sys.platform == "linux" else "/tmp"  # The paths of Ray's sockets must be short.
    return private_directory(Path(os.environ.get("RAY_TMPDIR") or short))


def _run_ray(*arguments: str) -> tuple[int, str]:
    """Run the ``ray`` command, preferably that of this Python environment. Return its exit code and its output."""
    bin_directory = Path(sys.executable).parent
    command = shutil.which("ray", path=f"{bin_directory}{os.pathsep}{os.environ.get('PATH', os.defpath)}")
    if command is None:
        raise ConfigurationError(f"There is no 'ray' beside {sys.executable}, nor on PATH. Start Ray by hand.")
    with tempfile.TemporaryFile("w+") as output:  # Not a pipe, which background processes would keep open.
        # A separate POSIX session protects Ray from Ctrl-C, and from the terminal's hangup.
        done = subprocess.run(
            [command, *arguments],
            env={**os.environ, "RAY_TMPDIR": str(_ray_directory())},  # Ray's default directory is world-writable.
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            check=False,
        )
        output.seek(0)
        return done.returncode, output.read().strip()


def _free_port(port: int) -> int:
    """Return the port if it is free, else 0. For 0, return any free port."""
    with contextlib.suppress(OSError), socket.create_server(("", port)) as reserved:
        bound_port: int = reserved.getsockname()[1]
        return bound_port
    return 0
