"""Connect the ``concoord`` command or a spawned child to a Ray cluster: quietly, and without waiting for a dead one."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import sys
from collections.abc import Iterator

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.quoting import masked
from concoord_ray.on_ray.cluster.records import run_plan
from concoord_ray.on_ray.ray_private.cluster import cluster_address, with_entrypoint
from concoord_ray.on_ray.ray_private.local_processes import user_clusters
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.probe import check_tls

_CONNECT_TIMEOUT_S = 5.0
_RAY_CLIENT = "ray://"


def connect(address: str) -> None:
    """Connect to the cluster at ``address`` ("host:port" or "auto") as a driver, or by Ray Client ("ray://...").

    Raises ConfigurationError if there is no such cluster, or if it refuses this process or has different TLS settings.
    """
    logging.getLogger("ray").setLevel(logging.ERROR)  # Ray's hints would only confuse the user of this command.
    gcs_address = find_cluster(address)
    # Detect mismatched TLS settings first, to give a specific error. Only a GCS's host:port can be probed.
    if ":" in gcs_address and not gcs_address.startswith(_RAY_CLIENT):
        check_tls(Address.parse(gcs_address, 0), is_name_checked=True)
    os.environ.setdefault("RAY_BACKEND_LOG_LEVEL", "fatal")  # Silence the log of Ray's C++ code too.
    try:
        # Ray's C++ code would print that its logging is off.
        with _muted_stderr(), with_entrypoint(_command_without_values()):
            ray.init(
                address=gcs_address, namespace=run_plan.NAMESPACE, log_to_driver=False, logging_level=logging.ERROR
            )
    except (ConnectionError, ImportError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
        advice = ""
        if "auth_token" not in str(error):  # Up to 2.60, Ray's error does not mention the token.
            advice = ". If it wants a token, copy ~/.ray/auth_token from one of its nodes and set RAY_AUTH_MODE=token."
        if "ray start" in str(error):  # Ray's error says this if the cluster has no node on this machine.
            advice = f". To make this machine a node of it: ray start --address={gcs_address}"
        reason = " ".join(str(error).split())
        raise ConfigurationError(f"Cannot join the Ray cluster at {gcs_address}: {reason}{advice}") from error


def _command_without_values() -> str:
    """Return the program with its subcommand. The other arguments may be secrets, as in ``lock x -- env KEY=...``."""
    subcommand = [word for word in sys.argv[1:2] if word.replace("-", "").isalpha()]
    return " ".join(sys.argv[:1] + subcommand)


@contextlib.contextmanager
def _muted_stderr() -> Iterator[None]:
    """Discard everything that this process writes to stderr within the block, including the output of C++ code."""
    stderr = os.dup(2)
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
        os.close(nowhere)


def find_cluster(address: str) -> str:
    """Return the address of the cluster's GCS, or Ray Client's. Raises ConfigurationError if nothing listens there.

    ``ray.init`` would retry a dead address for many minutes. "auto" finds only a cluster in which this user has a node
    on this machine, because a cluster's operator can run code in its drivers.
    """
    named = os.environ.get("RAY_ADDRESS", "") if address == "auto" else address
    if named.startswith(_RAY_CLIENT):
        _check_reachable(named.removeprefix(_RAY_CLIENT))
        return named
    if "://" in named:
        raise ConfigurationError(
            f"The address {masked(named)} is for jobs, and does not reach ensembles. Give Ray Client's address, "
            f"ray://..., or run this on a node of the cluster, with --address host:port or without RAY_ADDRESS."
        )
    if address != "auto" and not address.rpartition(":")[2].isdigit():
        raise ConfigurationError(f"--address {address}: give host:port, or auto.")
    # Ray's own record of the current cluster is a file that every user may replace, so this user's nodes come first.
    local = [] if named else list(user_clusters())  # The GCS addresses of this user's raylets on this machine.
    try:
        gcs_address = local[0] if len(local) == 1 else cluster_address(address)
    except (ConnectionError, ValueError, OSError) as error:
        raise ConfigurationError(
            f"No Ray cluster was found with --address {address} ({error}). Start one with: ray start --head"
        ) from error
    if local and gcs_address not in local:  # Ray's record names none of this user's clusters, so take any of them.
        gcs_address = local[-1]
    _check_reachable(gcs_address)
    if not named and not local:
        raise ConfigurationError(
            f"The Ray cluster at {gcs_address} has no node of yours on this machine, and whoever runs it could run "
            f"code as you. If you trust it, name it: --address {gcs_address}"
        )
    return gcs_address


def _check_reachable(address: str) -> None:
    host, _, port = address.rpartition(":")
    if not host:
        return  # ``ray.init`` itself finds the cluster.
    try:
        socket.create_connection((host.strip("[]"), int(port)), _CONNECT_TIMEOUT_S).close()
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"No Ray cluster answers at {address}: {error}.") from error
