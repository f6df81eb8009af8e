"""Which class is this? Within a group of objects, a class is its module and qualified name.

A value that arrives becomes an instance of the first class of its name that can hold it: the one that the called
object's code uses, else the one that its group got first. Only ``upgrade`` changes that. So a key is found whichever
release sends it, and two teams' ``__main__.Key`` never meet. A class that was defined in a function has no such name,
and is known by its version.

A class can hold a value of another version if the fields that only one of them has are at their defaults. Otherwise
different values would compare equal. So such a value keeps its own class if the group only stores it, and is refused if
the object's code uses the class.

Groups that have the same version of a class share the class object. cloudpickle would share it with the whole process,
and redefine it whenever it comes again.
"""

from __future__ import annotations

import hashlib
import io
import sys
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import Any

from concoord_ray.pickling.cloudpickle_private import (
    CLASS_ID_POSITION,
    ConvertingUnpickler,
    fill_class,
    make_empty_enum,
    pickled_name,
)
from concoord_ray.pickling.enums import fill_enum, make_enum
from concoord_ray.pickling.fields import as_instance_of, known_fields
from concoord_ray.pickling.values import (
    IMPORTED,
    KNOWN,
    Finder,
    Makers,
    Placeholder,
    Unpickler,
    imported,
    plain_arguments,
    version_from,
)
from concoord_ray.pickling.versions import Version, sent_version, set_version
from concoord_ray.protocol.tags import PACKAGE

#: Classes by ``Version.place``.
Names = Mapping[str, Any]
Resolve = Callable[[Any, Any], Any]


class ClassTable:
    """Resolves the classes in pickles for one group. It changes nothing that it was given, so reads can use it."""

    def __init__(
        self,
        by_id: Mapping[Any, Any],
        names: Sequence[Names] = (),
        installed: Container[str] = (),
        *,
        replaces: bool = False,
    ) -> None:
        """``by_id`` has the executor's classes; ``names`` those of the group, first the ones of the object's own code.

        ``installed`` are the packages whose classes the group has imported. With ``replaces``, as in an upgrade, the
        first class of a name is used whatever its fields are.
        """
        self._by_id = by_id
        self._names = names
        self._installed = installed
        self._replaces = replaces
        #: The classes that were used instead of installed ones.
        self.replacements: list[type] = []
        #: The classes that were sent by value, as they were resolved, by id; and the packages of imported ones.
        self.received: dict[Any, Any] = {}
        self.imported: dict[str, None] = {}
        self._empty: set[type] = set()
        #: The group's classes of each name that has arrived with other fields than the first of them.
        self._edited: dict[str, list[type]] = {}

    def makers(self) -> Makers:
        """Return the ``makers`` of an ``Unpickler``."""
        return {
            KNOWN: self._known,
            IMPORTED: self._import,
            pickled_name(fill_class): self._fill,
            **{pickled_name(each): partial(self._make, each) for each in CLASS_ID_POSITION},
        }

    def classes(self) -> list[type]:
        """Return the classes that have arrived by value, and that the group has under no name."""
        return [each for each in self.received.values() if issubclass(type(each), type)]

    def load(self, data: bytes, resolve: Resolve | None = None) -> Any:
        """Unpickle a value. Raises ValueError if it does not fit the classes of the object's code."""
        loaded = Unpickler(io.BytesIO(data), self.makers, resolve).load()
        if not self._edited:
            return loaded
        return ConvertingUnpickler(io.BytesIO(data), Finder(self.makers, resolve), self._converted).load()

    def arguments(
        self, data: bytes, resolve: Resolve, values: tuple[bytes, ...] = ()
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode what ``encode_arguments`` returned. ``values`` are the pickled values of the placeholders."""
        if (plain := plain_arguments(data)) is not None:
            return plain

        def fill(argument: Any) -> Any:
            return self.load(values[argument.place], resolve) if isinstance(argument, Placeholder) else argument

        decoded = self.load(data, resolve)
        args, kwargs = decoded if isinstance(decoded, list) else (decoded, {})
        if values:
            return tuple(map(fill, args)), {name: fill(argument) for name, argument in kwargs.items()}
        return args, kwargs

    def _import(self, module: str, name: str) -> Any:
        place = f"{module}:{name}"
        for names in self._names:
            if place in names:
                self.replacements.append(names[place])
                return names[place]
        found = imported(module, name)
        if is_of_library(module) and issubclass(type(found), type):
            self.imported[package_of(module)] = None
        return found

    def _named(self, place: str) -> list[Any]:
        """Return the group's classes of a name."""
        named = [names[place] for names in self._names if place in names]
        return [imported(*place.split(":"))] if not named and package_of(place) in self._installed else named

    def _known(self, version: Version) -> Any:
        """Return the class to use for a version, None if it has to be defined."""
        named = self._named(version.place)
        known = next((each for each in named if self._replaces or version.fields == known_fields(each)), None)
        if named and known is not named[0]:
            self._edited[version.place] = named
        if known is None:
            id_ = self._linked(version).id
            known = self.received.get(id_, self._by_id.get(id_))
            if known is not None:
                self.received[id_] = known
        return known

    def _linked(self, version: Version) -> Version:
        """Return the version of a class whose code uses the group's classes instead of those that it was sent with."""
        uses = []
        for place, sent in version.uses if self._names else ():
            named = self._named(place)
            uses.append((place, (sent_version(named[0]) or Version(b"installed", "")).id if named else sent))
        others = [id_ for place, id_ in uses if (place, id_) not in version.uses]
        if not others:
            return version
        id_ = hashlib.blake2b(b"".join([version.id, *others]), digest_size=16).digest()
        return version._replace(id=id_, uses=tuple(uses))

    def _make(self, make: Callable[..., Any], *args: Any) -> Any:
        at = CLASS_ID_POSITION[make]
        version = version_from(args[at])
        known = self._known(version)
        if known is None:
            maker: Any = make_enum if make is make_empty_enum else make
            linked = self._linked(version)
            known = self.received[linked.id] = maker(*args[:at], None, *args[at + 1 :])
            self._empty.add(known)
            set_version(known, linked)
        return known

    def _fill(self, cls: type, state: Any) -> type:
        """Give a new class its attributes. A known one stays as it is: its attributes may be state by now."""
        if cls in self._empty:
            self._empty.discard(cls)
            members, slots = state
            fill_class(cls, (fill_enum(cls, members), slots))
        return cls

    def _converted(self, value: Any) -> Any:
        """Return a value as an instance of the first class of its name that can hold it."""
        version = sent_version(type(value))
        if version is None or version.place not in self._edited:
            return value
        named = self._edited[version.place]
        is_used = version.place in self._names[0]
        for cls in named[:1] if is_used else named:
            converted = value if cls is type(value) else as_instance_of(cls, value)
            if converted is not None:
                return converted
        if is_used:
            raise ValueError(
                f"The caller has another version of {version.place}, with the fields {known_fields(type(value))}, "
                f"and the value does not fit into the object's, with {known_fields(named[0])}. The call was not "
                f"executed. If the caller's code is newer, give it to the object first, with concoord.upgrade."
            )
        return value


def package_of(name: str) -> str:
    """Return the top-level package of a module, or of "module:Class"."""
    return name.partition(":")[0].partition(".")[0]


def is_of_library(module: str) -> bool:
    """Return whether a module is neither Python's nor ours."""
    package = package_of(module)
    return package not in (PACKAGE, "cloudpickle") and package not in sys.stdlib_module_names
