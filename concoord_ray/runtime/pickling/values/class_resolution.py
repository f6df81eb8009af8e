"""Decide which class a replica uses for a class that arrives in a pickle.

Say that release 1 of a program has stored a ``shop.Key`` in a map, and release 2 looks it up with its own, edited
``shop.Key``. The lookup must find the item. So within an object, a class is identified by its **full name**:
its module and qualified name. An arriving value becomes an instance of the object's class of that name. If the called
object's code uses a class of that name, that class is chosen. Otherwise the first version that the object received is
chosen. Only an upgrade changes this choice. Each object chooses for itself, so the ``__main__.Key`` classes of two
teams are never mixed up. A class defined in a function has no full name, and is identified by its **version** (code
hash).

A value **fits** into another version of its class if all fields that only one version has are at their defaults.
Otherwise different values would compare equal after the conversion. A value that does not fit keeps its own version of
the class if the object only stores it. The value is refused if the object's code uses the class.

Objects that have the same version of a class share one class object. Plain cloudpickle would share it with the whole
process, and would reset its attributes whenever the class arrived again.

A version covers only what the user wrote, and not what a library derives from it, such as the schema of a model. After
that library is updated, an upgrade therefore loads another **build** of the same version, which does not share the old
class object. A build's id is the version's id followed by a suffix.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from types import CodeType, FunctionType
from typing import Any

from concoord_ray.interpreter.cpython.set_layouts import order_constants
from concoord_ray.protocol.commands import plain_arguments
from concoord_ray.protocol.deployments import ID_BYTES
from concoord_ray.runtime.context import unpickling_user_code
from concoord_ray.runtime.hash_numbers import make_numbered_class
from concoord_ray.runtime.packages.installed import is_of_library, package_of
from concoord_ray.runtime.pickling.class_versions.code_versions import Version, received_version, set_version
from concoord_ray.runtime.pickling.class_versions.pydantic_models import mark_incomplete
from concoord_ray.runtime.pickling.class_versions.schema_evolution import as_instance_of, known_fields
from concoord_ray.runtime.pickling.cloudpickle_private import (
    CLASS_ID_POSITION,
    ConvertingUnpickler,
    fill_class,
    make_empty_class,
    make_empty_enum,
    make_function,
    pickled_name,
)
from concoord_ray.runtime.pickling.python_types.enums import fill_enum, make_enum
from concoord_ray.runtime.pickling.values.unpickling import (
    IMPORTED,
    KNOWN,
    Factories,
    Finder,
    Unpickler,
    import_name,
    version_from,
)
from concoord_ray.runtime.references import Placeholder

#: Classes by ``Version.full_name``.
Names = Mapping[str, Any]
Resolve = Callable[[Any, Any], Any]
#: The factories that a replica calls instead of cloudpickle's.
_REPLICA_FACTORIES: dict[Any, Callable[..., Any]] = {
    make_empty_enum: make_enum,
    make_empty_class: partial(make_numbered_class, make_empty_class),
}


class _ViewReader(io.RawIOBase):
    """A file over a memoryview, which ``io.BytesIO`` would copy. Pickle reads arrays directly into their buffers."""

    def __init__(self, data: bytes | memoryview) -> None:
        self._left = memoryview(data)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        part = self._left[: len(buffer)]
        self._left = self._left[len(buffer) :]
        memoryview(buffer)[: len(part)] = part
        return len(part)


class ClassTable:
    """Unpickles values for one object, and chooses which class object to use for each class in the pickle.

    It never modifies the mappings that it is given, so ``@readonly`` calls can use it too.
    """

    #: Whether the value is the result of a call that the object made, rather than an argument of a call to it.
    is_for_result = False

    def __init__(
        self,
        by_id: Mapping[Any, Any],
        names: Sequence[Names] = (),
        installed: Container[str] = (),
        *,
        replaces: bool = False,
        build: bytes = b"",
    ) -> None:
        """Prepare to unpickle values for one object. ``by_id`` has all classes of the state machine, by version id.

        ``names`` contains mappings from full names to the object's classes, in order of preference; the first is for
        the called object's code. ``installed`` lists the packages from which the object has imported classes, which it
        also prefers to arriving copies. With ``replaces``, as in an upgrade, the preferred class of a name is used
        regardless of its fields. ``build`` is the id suffix for classes that are reloaded. These arguments are never
        modified, so that reads can use them: the public attributes below report what a command must record.
        """
        self._by_id = by_id
        self._names = names
        self._installed = installed
        self._replaces = replaces
        self._build = build
        #: The object's classes that were used in place of a class that the pickle would have imported by name.
        self.replacements: list[type] = []
        #: The classes that arrived by value and were not replaced by a class of the object, by version id.
        self.received: dict[Any, Any] = {}
        #: The packages from which classes were imported.
        self.imported: dict[str, None] = {}
        #: Classes that were created here and do not have their attributes yet.
        self._empty: set[type] = set()
        #: The object's classes with each full name, in order of preference. A name is present only if a class arrived
        #: whose fields differ from those of the preferred class.
        self._edited: dict[str, list[type]] = {}

    def factories(self) -> Factories:
        """Return the functions that an ``Unpickler`` calls, instead of those named in the pickle, to get classes."""
        return {
            KNOWN: self._known,
            IMPORTED: self._import,
            pickled_name(fill_class): self._fill,
            pickled_name(make_function): _function_with_ordered_sets,
            **{pickled_name(make): partial(self._make, make) for make in CLASS_ID_POSITION},
        }

    def classes(self) -> list[type]:
        """Return the classes that have arrived by value and were not replaced by one of the object's classes."""
        return [code for code in self.received.values() if issubclass(type(code), type)]  # Others are TypeVars.

    def load(self, data: bytes, resolve: Resolve | None = None) -> Any:
        """Unpickle a value, using the object's classes. ``resolve`` creates the handles of replicated objects in it.

        Raises ValueError if it contains an instance that cannot be converted to the version of its class that the
        object's code uses.
        """
        file = io.BytesIO(data) if type(data) is bytes else _ViewReader(data)  # ``BytesIO`` would copy a memoryview.
        loaded = Unpickler(file, self.factories, resolve).load()
        if not self._edited:  # No class arrived whose fields differ from those of the object's version.
            return loaded
        # Load again: only the pure-Python unpickler can convert an instance before a set or a dict hashes it.
        return ConvertingUnpickler(io.BytesIO(data), Finder(self.factories, resolve), self._converted).load()

    def arguments(
        self, data: bytes, resolve: Resolve, values: tuple[bytes, ...] = ()
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode the result of ``encode_arguments`` as (args, kwargs).

        ``values`` contains the pickled value for each ``Placeholder``: an argument that was passed as an ObjectRef.
        ``resolve`` creates the handles of the replicated objects in the arguments.
        """
        if (plain := plain_arguments(data)) is not None:
            return plain

        def fill(argument: Any) -> Any:
            return self.load(values[argument.position], resolve) if isinstance(argument, Placeholder) else argument

        try:
            decoded = self.load(data, resolve)
        except RecursionError as error:
            raise RecursionError(
                "An argument cannot be unpickled, so the call was not executed. A __getattr__ that reads an attribute "
                "causes this: give the argument's class a __setstate__, or build the value in a method."
            ) from error
        args, kwargs = decoded if isinstance(decoded, list) else (decoded, {})  # A tuple is positional arguments only.
        if values:
            return tuple(map(fill, args)), {name: fill(argument) for name, argument in kwargs.items()}
        return args, kwargs

    def _import(self, module: str, name: str) -> Any:
        """Import the class or function that a pickle names, unless the object has a class of that name to use instead.

        Also record the substitution or the imported package, and flag that unpickling may now run user code.
        """
        full_name = f"{module}:{name}"
        if is_of_library(module) or package_of(module) == "cloudpickle":  # It rebuilds functions sent by value.
            unpickling_user_code()  # Mark the call as running user code, whose random draws need a deterministic seed.
        for names in self._names:  # The object's classes by full name, in order of preference.
            if full_name in names:
                self.replacements.append(names[full_name])
                return names[full_name]
        code = import_name(module, name)
        if is_of_library(module) and issubclass(type(code), type):
            self.imported[package_of(module)] = None  # The object will prefer this package to copies sent by value.
        return code

    def _named(self, full_name: str) -> list[Any]:
        """Return the object's classes with a full name, in order of preference."""
        named = [names[full_name] for names in self._names if full_name in names]
        return named or self._if_unknown(full_name)

    def _if_unknown(self, full_name: str) -> list[Any]:
        """Return the class to prefer for a name that the object has no class of, if there is one."""
        return [import_name(*full_name.split(":"))] if package_of(full_name) in self._installed else []

    def _known(self, version: Version) -> Any:
        """Return the existing class to use for an arriving version, or None if the class has to be created.

        Prefer the object's same-named class with the same fields, and then any loaded class of this version. If the
        most preferred class has different fields, record that in ``_edited`` so that instances are converted later.
        """
        unpickling_user_code()  # The class's code may now run in this call, so its random draws need a defined seed.
        named = self._named(version.full_name)
        # In an upgrade (``_replaces``), the preferred class is used whatever its fields are.
        known = next((cls for cls in named if self._replaces or version.fields == known_fields(cls)), None)
        if named and known is not named[0]:
            self._edited[version.full_name] = named
        if known is None:
            id_ = self._in_object(version).id  # The id also depends on the object's versions of the classes it uses.
            known = self.received.get(id_, self._by_id.get(id_))
            if known is not None:
                self.received[id_] = known  # Report that the object now uses this class too.
        return known

    def _in_object(self, version: Version) -> Version:
        """Return the version that an arriving class has in this object.

        Say that ``Order`` uses ``Key``, and the object has another version of ``Key``. The arriving ``Order`` then uses
        the object's ``Key``. So it differs from the class that was sent, and gets a different id.
        """
        if not self._names and not self._build:  # The object has no classes to substitute, and there is no new build.
            return version
        uses = tuple((full_name, self._id_in_object(full_name, sent_id)) for full_name, sent_id in version.uses)
        other_ids = [id_ for full_name, id_ in uses if (full_name, id_) not in version.uses]
        if not other_ids:
            return version
        builds = {id_[ID_BYTES:] for id_ in other_ids}  # The build suffixes of the used classes that differ.
        base_id = version.id[:ID_BYTES]  # Strip any build suffix, to get the same id as a caller's copy of the class.
        if len(builds) == 1 and _without_builds(uses) == _without_builds(version.uses):
            id_ = base_id + builds.pop()  # Only the build differs, so callers must still recognize the id.
        else:
            id_ = hashlib.blake2b(b"".join([base_id, *other_ids]), digest_size=ID_BYTES).digest()
        return version._replace(id=id_, uses=uses)

    def _id_in_object(self, full_name: str, sent_id: bytes) -> bytes:
        """Return the id of the version of the object's class with this name, or ``sent_id`` if the object has none."""
        named = self._named(full_name)
        if not named:
            return sent_id + self._build
        version = received_version(named[0])
        return b"installed" if version is None else version.id

    def _make(self, make: Callable[..., Any], *args: Any) -> Any:
        """Replace cloudpickle's class factory ``make``: return the class to use, creating it only if none exists."""
        position = CLASS_ID_POSITION[make]  # The sender has put the version in place of cloudpickle's class id.
        version = version_from(args[position])
        known = self._known(version)
        if known is None:
            factory = _REPLICA_FACTORIES.get(make, make)  # Ours preserve enum members, and add deterministic hashes.
            version = self._in_object(version)
            # Without an id, cloudpickle does not add the class to its table, which the whole process shares.
            known = self.received[version.id] = factory(*args[:position], None, *args[position + 1 :])
            mark_incomplete(known)  # Otherwise pydantic would keep the validator that it built for the empty class.
            self._empty.add(known)  # ``_fill`` sets the attributes of only these classes.
            set_version(known, version)
        return known

    def _fill(self, cls: type, state: Any) -> type:
        """Set the attributes of a new class. An existing class keeps its attributes, which methods may have changed."""
        if cls in self._empty:
            self._empty.discard(cls)
            members, slots = state
            fill_class(cls, (fill_enum(cls, members), slots))
        return cls

    def _converted(self, value: Any) -> Any:
        """Convert ``value`` to the most preferred version of its class in the object that can hold all its fields.

        If the called object's code uses the class, only that version is tried, and ValueError is raised if the value
        does not fit. Otherwise a value that fits no version is returned unchanged.
        """
        version = received_version(type(value))
        if version is None or version.full_name not in self._edited:
            return value  # ``_edited`` lists only the classes that arrived with other fields than the object's.
        named = self._edited[version.full_name]
        is_used = version.full_name in self._names[0]
        candidates = named[:1] if is_used else named
        for cls in candidates:
            converted = value if cls is type(value) else as_instance_of(cls, value)
            if converted is not None:
                return converted
        if is_used:
            sender, fate = ("callee", "executed") if self.is_for_result else ("caller", "not executed")
            raise ValueError(
                f"The {sender} has another version of {version.full_name}, with the fields "
                f"{known_fields(type(value))}, and the value does not fit into the object's, with "
                f"{known_fields(named[0])}. The call was {fate}. If the {sender}'s code is newer, give it to the "
                f"object first, with concoord.upgrade."
            )
        return value


def _without_builds(uses: Sequence[tuple[str, bytes]]) -> list[bytes]:
    return [id_[:ID_BYTES] for _, id_ in uses]


def _function_with_ordered_sets(code: CodeType, *arguments: Any) -> FunctionType:
    order_constants(code)
    return make_function(code, *arguments)
