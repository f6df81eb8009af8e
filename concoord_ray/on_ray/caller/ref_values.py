"""Replace the ``ObjectRef``s among a call's top-level arguments by their values, as Ray does for an actor."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import ray


def resolve_refs(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Wait for any ObjectRefs among the arguments, and return the arguments with each ref replaced by its value."""
    refs = refs_among(args, kwargs)
    return with_refs_replaced(dict(zip(refs, ray.get(refs), strict=True)), args, kwargs) if refs else (args, kwargs)


async def resolve_refs_async(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Await any ObjectRefs among the arguments, and return the arguments with each ref replaced by its value."""
    refs = refs_among(args, kwargs)
    return with_refs_replaced({ref: await ref for ref in refs}, args, kwargs) if refs else (args, kwargs)


def refs_among(args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[ray.ObjectRef[Any]]:
    """Return the top-level arguments that are ObjectRefs."""
    if not args and not kwargs:
        return []
    return [argument for argument in (*args, *kwargs.values()) if isinstance(argument, ray.ObjectRef)]


def with_refs_replaced(
    values: Mapping[ray.ObjectRef[Any], Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments with each top-level ObjectRef replaced by its item of ``values``."""

    def fill(argument: Any) -> Any:
        return values[argument] if isinstance(argument, ray.ObjectRef) else argument

    return tuple(map(fill, args)), {name: fill(argument) for name, argument in kwargs.items()}
