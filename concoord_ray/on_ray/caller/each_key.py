"""The result of ``Family.each``, whose methods turn into one call for each key (``client.family_calls``)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from concoord_ray.client.family_calls import KeyCalls
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.methods import EncodedArguments
from concoord_ray.protocol.commands import MethodFlag

_NOT_FOR_EACH = MethodFlag.ACQUIRES | MethodFlag.RELEASES | MethodFlag.IN_CALLER | MethodFlag.AWAITS_LOSS

#: Replaces the ObjectRefs among (args, kwargs) by their values.
_Resolve = Callable[[Any, Any], tuple[Any, Any]]


class EachKey:
    """Stands for many keys of a family. It has the methods of the family's class."""

    def __init__(
        self, family: Any, keys: Iterable[str | int] | None, options: dict[str, Any], resolve: _Resolve
    ) -> None:
        if isinstance(keys, (str, bytes, int)):
            raise TypeError(
                f"each({quoted(keys)}): give a list of keys, or keys(prefix=...). For one key, write family[key]."
            )
        self.__family = family
        self.__keys = keys
        self.__options = {name: value for name, value in options.items() if value is not None}
        self.__resolve = resolve

    def __getattr__(self, name: str) -> Callable[..., KeyCalls]:
        if name.startswith("_EachKey"):  # As during a copy, before the constructor has run.
            raise AttributeError(name)
        flags = self.__family.concoord_info().methods.get(name, 0)
        if flags & _NOT_FOR_EACH:
            raise TypeError(f"each() cannot call {name}, which acquires, releases or watches. Call family[key].{name}.")
        self.__method(0, name)  # Raises for an unknown method, or an invalid option.
        return partial(self.__call, name)

    def __method(self, key: str | int, name: str) -> Any:
        method = getattr(self.__family[key], name)
        return method.options(**self.__options) if self.__options else method

    def __call(self, name: str, /, *args: Any, **kwargs: Any) -> KeyCalls:
        arguments = EncodedArguments(self.__method(0, name), *self.__resolve(args, kwargs))
        keys = self.__family.keys() if self.__keys is None else self.__keys
        label = f"each().{name}() of {self.__family.name!r}"
        return KeyCalls(label, keys, lambda key: arguments.aio(self.__method(key, name)))
