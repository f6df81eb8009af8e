"""Call ``ray.init`` for a program that has not, so that a cluster which this package starts demands a token."""

from __future__ import annotations

import os

import ray

from concoord_ray.on_ray.ray_private.cluster import has_default_cluster, reload_config
from concoord_ray.on_ray.token_files import provide_rays_token

#: From this release on, a cluster that ``ray.init`` starts demands a token by default.
_DEMANDS_TOKEN = (2, 61)


def start_or_join_ray() -> None:
    """Join the cluster of ``RAY_ADDRESS`` or ``ray start``, or else start one that demands a token."""
    if not has_default_cluster():
        demand_token()
    ray.init()


def demand_token() -> None:
    """Make the cluster that this process starts next demand a token, unless ``RAY_AUTH_MODE`` says otherwise."""
    release = tuple(map(int, ray.__version__.split(".")[:2]))
    if release < _DEMANDS_TOKEN and "RAY_AUTH_MODE" not in os.environ:
        provide_rays_token()
        os.environ["RAY_AUTH_MODE"] = "token"
        reload_config()
