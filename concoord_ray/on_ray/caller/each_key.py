"""The result of ``Family.each``, whose methods turn into one call for each key (``client.family_calls``)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from msgspec.structs import replace

from concoord_ray.client.client_thread import Client
from concoord_ray.client.family_calls import KeyCalls
from concoord_ray.client.pending_call import ACQUIRES, RELEASES, PendingCall
from concoord_ray.inputs.quoting import quoted
from concoord_ray.protocol.commands import Call, MethodFlag
from concoord_ray.protocol.family_keys import shard_of, text_of_key

_NOT_FOR_EACH = ACQUIRES | RELEASES | MethodFlag.IN_CALLER | MethodFlag.AWAITS_LOSS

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
        self.__options = options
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
        return getattr(self.__family[key], name).options(**self.__options)

    def __call(self, name: str, /, *args: Any, **kwargs: Any) -> KeyCalls:
        args, kwargs = self.__resolve(args, kwargs)
        family = self.__family
        ensembles = family.concoord_info().ensembles
        #: By shard, an unsent call that is copied for each key. So the arguments are pickled only once.
        templates: dict[str, tuple[Any, PendingCall]] = {}

        def prepare(key: Any) -> tuple[Client, PendingCall]:
            key_text = text_of_key(key)
            shard = shard_of(key_text, ensembles) if ensembles else ""
            if shard not in templates or not templates[shard][0].is_usable():
                connection = family[key].concoord_connection()
                call, _ = self.__method(key, name)._pending_call(connection, args, kwargs, [], is_blocked=False)
                templates[shard] = connection, call
            connection, call = templates[shard]
            command = call.command
            assert type(command) is Call
            (family_id, _), *others = command.family_keys  # The others are those of locks among the arguments.
            return connection.client, PendingCall(
                replace(command, family_keys=((family_id, key_text), *others)),
                readonly=call.readonly,
                flags=call.flags,
                timeout_s=call.timeout_s,
                wait_s=call.wait_s,
                is_blocked=False,
                about=call.about,
            )

        keys = family.keys() if self.__keys is None else self.__keys
        return KeyCalls(f"each().{name}() of {family.name!r}", keys, prepare)
