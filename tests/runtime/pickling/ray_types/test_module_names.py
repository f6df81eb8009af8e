"""A tag lets a class move only as far as our own pickles go. Digests, and Ray's pickles, name its module."""

from __future__ import annotations

import pickle

from concoord_ray.runtime.pickling.interface.values import RAY_STAND_INS, ActorHandle, RemoteClass, RemoteTask, proxy_of
from concoord_ray.runtime.pickling.user_code.code_parts import full_digest


def test_a_variable_with_stand_ins_has_the_digest_that_the_last_release_has_stored() -> None:
    """Otherwise an upgrade would take the variable for one that a method has changed."""
    task = RemoteTask("embed", b"code", 1)
    actor = ActorHandle(b"id", "Server", "cluster", b"data")
    variable = [task, task.options(), RemoteClass("Server", b"code", {}), actor, actor.ping, *RAY_STAND_INS.values()]
    assert full_digest(variable).hex() == "383dd0e14fad101bd413b08ddbd0348e"


def test_the_last_releases_pickle_of_a_proxy_finds_its_function() -> None:
    assert pickle.loads(b"cconcoord_ray.runtime.pickling.references\nproxy_of\n.") is proxy_of
