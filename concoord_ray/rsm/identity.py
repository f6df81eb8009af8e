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

import dataclasses
import hashlib
import io
import pickle
import sys
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

from cloudpickle import cloudpickle as _internals

from concoord_ray.rsm import codec
from concoord_ray.rsm.classes import Version, fields_of, sent_version, set_version
from concoord_ray.rsm.enums import fill_enum, make_enum
from concoord_ray.rsm.schema import PACKAGE

#: Classes by ``Version.place``.
Names = Mapping[str, Any]
Resolve = Callable[[Any, Any], Any]

_NO_DEFAULT = object()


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

    def makers(self) -> codec.Makers:
        """Return the ``makers`` of an ``Unpickler``."""
        return {
            codec.KNOWN: self._known,
            codec.IMPORTED: self._import,
            (_internals.__name__, "_class_setstate"): self._fill,
            **{(_internals.__name__, each.__name__): partial(self._make, each) for each in codec.TRACKED},
        }

    def classes(self) -> list[type]:
        """Return the classes that have arrived by value, and that the group has under no name."""
        return [each for each in self.received.values() if issubclass(type(each), type)]

    def load(self, data: bytes, resolve: Resolve | None = None) -> Any:
        """Unpickle a value. Raises ValueError if it does not fit the classes of the object's code."""
        loaded = codec.Unpickler(io.BytesIO(data), self.makers, resolve).load()
        return _Converting(data, codec.Finder(self.makers, resolve), self._convert).load() if self._edited else loaded

    def arguments(
        self, data: bytes, resolve: Resolve, values: tuple[bytes, ...] = ()
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode what ``encode_arguments`` returned. ``values`` are the pickled values of the placeholders."""
        if (plain := codec.plain_arguments(data)) is not None:
            return plain

        def fill(argument: Any) -> Any:
            return self.load(values[argument.place], resolve) if isinstance(argument, codec.Placeholder) else argument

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
        found = codec.imported(module, name)
        if is_of_library(module) and issubclass(type(found), type):
            self.imported[package_of(module)] = None
        return found

    def _named(self, place: str, sent: Version) -> list[Any]:
        """Return the group's classes of a name. Logs of format 6 are replayed by their rule: the object's own only."""
        if sent.fields is None:
            return [names[place] for names in self._names[:1] if place in names]
        named = [names[place] for names in self._names if place in names]
        return [codec.imported(*place.split(":"))] if not named and package_of(place) in self._installed else named

    def _known(self, version: Version) -> Any:
        """Return the class to use for a version, None if it has to be defined."""
        named = self._named(version.place, version)
        known = next((each for each in named if self._replaces or _holds_all(each, version)), None)
        if named and known is not named[0]:
            self._edited[version.place] = named
            is_tuple = issubclass(named[0], tuple)  # Tuples compare by their items, whatever their class.
            if version.place in self._names[0] if is_tuple else has_fixed_places(named[0]):
                raise _misfit(version.place, version.fields or (), named[0])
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
            named = self._named(place, version)
            uses.append((place, (sent_version(named[0]) or Version(b"installed", "")).id if named else sent))
        others = [id_ for place, id_ in uses if (place, id_) not in version.uses]
        if not others:
            return version
        id_ = hashlib.blake2b(b"".join([version.id, *others]), digest_size=16).digest()
        return version._replace(id=id_, uses=tuple(uses))

    def _make(self, make: Callable[..., Any], *args: Any) -> Any:
        at = codec.TRACKED[make]
        version = codec.version_from(args[at])
        known = self._known(version)
        if known is None:
            maker: Any = make_enum if make is _internals._make_skeleton_enum else make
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
            _internals._class_setstate(cls, (fill_enum(cls, members), slots))
        return cls

    def _convert(self, value: Any) -> None:
        """Make a value an instance of the first class of its name that can hold it."""
        version = sent_version(type(value))
        if version is None or version.place not in self._edited:
            return
        named = self._edited[version.place]
        is_used = version.place in self._names[0]
        for cls in named[:1] if is_used else named:
            if cls is type(value) or _become(value, cls):
                return
        if is_used:
            raise _misfit(version.place, fields_of(type(value)), named[0])


class _Converting(pickle._Unpickler):
    """Python's slow unpickler, which can pass each instance to ``convert`` before anything hashes it."""

    def __init__(self, data: bytes, finder: codec.Finder, convert: Callable[[Any], None]) -> None:
        super().__init__(io.BytesIO(data))
        vars(self).update(find_class=finder.find_class, persistent_load=finder.persistent_load)
        self._convert = convert

    def _build(self: Any) -> None:
        self.load_build()
        self._convert(self.stack[-1])

    dispatch: ClassVar[dict[int, Any]] = {**pickle._Unpickler.dispatch, pickle.BUILD[0]: _build}


def package_of(name: str) -> str:
    """Return the top-level package of a module, or of "module:Class"."""
    return name.partition(":")[0].partition(".")[0]


def is_of_library(module: str) -> bool:
    """Return whether a module is neither Python's nor ours."""
    package = package_of(module)
    return package not in (PACKAGE, "cloudpickle") and package not in sys.stdlib_module_names


def has_fixed_places(cls: type) -> bool:
    """Return whether a class keeps its fields in a tuple or in slots."""
    return issubclass(cls, tuple) or any(vars(base).get("__slots__") for base in cls.__mro__)


def _holds_all(cls: Any, sent: Version) -> bool:
    """Return whether a class can hold every value of a version."""
    own = sent_version(cls)
    fields = fields_of(cls) if own is None or own.fields is None else own.fields
    if sent.fields is None or sent.fields == fields:
        return True
    count = len(sent.fields)
    return fields[:count] == sent.fields and all(name in getattr(cls, "_field_defaults", ()) for name in fields[count:])


def _become(value: Any, cls: type) -> bool:
    """Change the class of a value, unless a field that only one of the classes has is not at its default."""
    if has_fixed_places(type(value)) or has_fixed_places(cls):
        return False
    attributes, fields = vars(value), fields_of(cls)
    for name in fields_of(type(value)) if fields else ():  # A class without fields compares by identity.
        given, default = attributes.get(name, _NO_DEFAULT), _default(type(value), name)
        if name not in fields and given is not default and (type(given) is not type(default) or given != default):
            return False
    missing = {name: _default(cls, name) for name in fields if name not in attributes}
    if any(default is _NO_DEFAULT for default in missing.values()):
        return False
    attributes.update(missing)
    object.__setattr__(value, "__class__", cls)
    return True


def _default(cls: type, name: str) -> Any:
    """Return the default of a field. Of factories only those count that are certainly deterministic."""
    field: dataclasses.Field[Any] | None = getattr(cls, "__dataclass_fields__", {}).get(name)
    factory: Any = field and field.default_factory
    return factory() if factory in (list, dict, set, tuple, frozenset) else getattr(cls, name, _NO_DEFAULT)


def _misfit(place: str, fields: tuple[str, ...], known: type) -> ValueError:
    return ValueError(
        f"The caller has another version of {place}, with the fields ({', '.join(fields)}), and the value does not fit "
        f"into the object's, with ({', '.join(fields_of(known))}). The call was not executed. If the caller's is the "
        f"newer one, give it to the object: concoord.upgrade(object, ItsClass, classes=[{known.__qualname__}])."
    )
