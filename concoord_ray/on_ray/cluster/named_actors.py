"""Find and kill the actors of an ensemble by their names, which ``run_plan.Plan`` gives them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any, TypeVar, Union

import ray

from concoord_ray.on_ray.cluster.records.run_plan import NAMESPACE, Plan
from concoord_ray.paxos.messages import Role

#: A member as Ray knows it: its role and index; for a gateway, its role and node id.
Key = tuple[Role, Union[int, str]]
_K = TypeVar("_K", bound=Key)


def get_actor(actor_name: str) -> Any:
    """Return the handle of an actor. Raises ValueError if there is none."""
    try:
        return ray.get_actor(actor_name, namespace=NAMESPACE)
    except AssertionError as error:
        # Ray finds the actor, and then loads its class. But an ended job's classes are deleted with its last actor.
        if actor_name in _names_in_namespace():
            raise
        raise ValueError(f"The actor {actor_name!r} has just died.") from error


def find_actor(actor_name: str) -> Any:
    """Return the handle of an actor, None if there is none."""
    try:
        return get_actor(actor_name)
    except ValueError:
        return None


def find_members(plan: Plan, members: Iterable[_K]) -> dict[_K, Any]:
    """Return the actors of these members, omitting actors that are not created yet or are permanently dead."""
    actors = {member: find_actor(plan.actor_name(*member)) for member in members}
    return {member: actor for member, actor in actors.items() if actor is not None}


def running_members(plan: Plan) -> list[tuple[Role, int]]:
    """Return the acceptors, replicas and registries that have actors."""
    named = (name.split(":")[-2:] for name in actor_names(plan))
    return [(Role(role), int(index)) for role, index in named if role in (Role.ACCEPTOR, Role.REPLICA, Role.REGISTRY)]


def gateways_of(plan: Plan) -> list[Key]:
    """Return the gateways that exist."""
    prefix = plan.actor_name(Role.GATEWAY, "")
    return [(Role.GATEWAY, name.removeprefix(prefix)) for name in actor_names(plan) if name.startswith(prefix)]


def actor_names(plan: Plan) -> list[str]:
    """Return the names of all actors of this run of the ensemble, gateways included."""
    return [actor_name for actor_name in all_names(plan.name) if plan.has_actor(actor_name)]


def all_names(name: str) -> list[str]:
    """Return the actor names of every run of every ensemble with this name."""
    return [actor_name for actor_name in _names_in_namespace() if actor_name.startswith(f"{name}:")]


def _names_in_namespace() -> list[str]:
    actors = ray.util.list_named_actors(all_namespaces=True)
    return [actor["name"] for actor in actors if actor["namespace"] == NAMESPACE]


#: The names of the actors that ``kill`` skips in this process.
_protected: set[str] = set()


def protect(actor_name: str) -> None:
    """Make this process's calls of ``kill`` skip an actor, so that the actor can stop its own run and survive."""
    _protected.add(actor_name)


def kill(actor_name: str) -> None:
    """Kill an actor permanently, if it exists."""
    if actor_name in _protected:
        return
    with contextlib.suppress(ValueError):  # It is gone.
        ray.kill(get_actor(actor_name), no_restart=True)
