"""The methods of a family that is sharded over several ensembles. Each passes its call on to one shard, or to all."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import ray

from concoord_ray.executor.outgoing.call_arguments import sent_arguments
from concoord_ray.on_ray.caller.methods import Method, named_in_handle
from concoord_ray.on_ray.caller.ref_values import resolve_refs, resolve_refs_async
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.runtime.references import check_ensemble

if TYPE_CHECKING:
    from typing_extensions import Self


class _ShardedFamily(Protocol):
    """The part of ``handle.SpreadHandle`` that its methods use."""

    def concoord_info(self) -> ObjectInfo:
        """Return the description of one shard, which lists the others."""

    def concoord_shard_with(self, key: str | int) -> Any:
        """Return the handle of the shard that has a key."""

    def concoord_in_each(self, action: str, do: Callable[[Any], object], last: str = "") -> None:
        """Call ``do`` with the handle of each shard."""


class _SpreadMethod(NamedTuple):
    """A method of a sharded family, with the options that were set for it."""

    family: _ShardedFamily
    chosen: dict[str, Any]

    def options(self, **options: Any) -> Self:
        return type(self)(self.family, self.chosen | options)


@named_in_handle
class _SpreadContains(_SpreadMethod):
    """``contains`` of a sharded family. It asks only the key's shard."""

    def __call__(self, key: Any) -> bool:
        return self._method(key)(key)

    async def aio(self, key: Any) -> bool:
        (value,), _ = await resolve_refs_async((key,), {})
        return await self._method(value).aio(key)

    def remote(self, key: Any) -> ray.ObjectRef[bool]:
        return self._method(key).remote(key)

    def _method(self, key: Any) -> Method[[Any], bool]:
        """Return ``contains`` of the key's shard. A key that is an ObjectRef is fetched, to find that shard."""
        (value,), _ = resolve_refs((key,), {})
        contains: Method[[Any], bool] = self.family.concoord_shard_with(value).contains
        return contains.options(**self.chosen)


@named_in_handle
class _SpreadConfigure(_SpreadMethod):
    """``configure`` of a sharded family. It calls every shard."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> None:
        self._in_each(lambda method: method(*args, **kwargs), args, kwargs)

    async def aio(self, /, *args: Any, **kwargs: Any) -> None:
        await asyncio.to_thread(self.__call__, *args, **kwargs)

    def remote(self, /, *args: Any, **kwargs: Any) -> ray.ObjectRef[None]:
        """Block until all shards have replied, since one ref cannot represent several calls. Return the last ref."""
        refs: list[ray.ObjectRef[None]] = []

        def call(method: Method[..., None]) -> None:
            refs.append(method.remote(*args, **kwargs))
            ray.get(refs[-1])

        self._in_each(call, args, kwargs)
        return refs[-1]

    def _in_each(self, call: Callable[[Method[..., None]], None], args: Any, kwargs: Any) -> None:
        # A handle among the arguments is valid in only one ensemble. Refuse it before any shard has changed.
        used: list[Any] = []
        sent_arguments(0, (), *resolve_refs(args, kwargs), used)
        for name in self.family.concoord_info().ensembles:
            check_ensemble(used, name)
        self.family.concoord_in_each("configure", lambda shard: call(shard.configure.options(**self.chosen)))
