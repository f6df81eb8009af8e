"""Replace the classes of objects and their values, for an ``upgrade``: pickle them, and load a copy.

A ``Code`` is a class with its functions and **variables** (class attributes and globals), together its **parts**. A
**group** is the objects that are pickled together; the **keys** of a family (one object per key) are copied in batches.

Data may refer to the old code. A class becomes the new class of the same name, and so does a function that the data
hold. A variable becomes the new code's variable if their values are equal, and otherwise a copy. The function of a
suspended frame, or a stored lambda, keeps its old code, and gets private globals with the old **helpers** (the
functions that it calls) and constants, unless ``_move_frames`` finds it unchanged. The **main** code, ``_codes[0]``,
has the objects' new class. A code is **runnable** unless it was compiled by another version of Python. ``WouldShare``
makes the caller copy keys one by one. An **opaque** value is one that a container stores still pickled.
"""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property, partial
from types import CellType, CodeType, NoneType
from typing import Any

from typing_extensions import override

from concoord_ray.errors import UpgradeRefused
from concoord_ray.interpreter.cpython.variable_uses import assigns_to_global, changed_by
from concoord_ray.protocol.chunks import ChunkedBytes, ChunkedReader
from concoord_ray.protocol.deployments import ID_BYTES
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.class_members import user_defined_hash
from concoord_ray.runtime.coroutines.source import OLDER
from concoord_ray.runtime.effects import Effects
from concoord_ray.runtime.hash_numbers import numbering
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    OtherPython,
    behaviour_of,
    behaviour_of_globals,
    fields_of,
    received_version,
)
from concoord_ray.runtime.pickling.class_versions.field_types import ChangedTypes
from concoord_ray.runtime.pickling.class_versions.schema_evolution import (
    constructor_fields,
    declares_fields,
    defaults_of,
    has_fixed_layout,
    private_defaults_of,
    with_defaults,
)
from concoord_ray.runtime.pickling.cloudpickle_private import ConvertingUnpickler, make_function, pickled_name
from concoord_ray.runtime.pickling.digests.state_digests import digest_graph
from concoord_ray.runtime.pickling.groups.group_data import Loaded, Reader, Writer
from concoord_ray.runtime.pickling.groups.group_picklers import Reference, loading
from concoord_ray.runtime.pickling.groups.records import GroupView
from concoord_ray.runtime.pickling.state.state import StatePickler
from concoord_ray.runtime.pickling.user_code.code_parts import NO_PART, full_digest, is_code, is_of_cache, last_name
from concoord_ray.runtime.pickling.user_code.inner_values import values_in
from concoord_ray.runtime.pickling.user_code.user_code import LOCAL, Code, Library
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable, Resolve
from concoord_ray.runtime.pickling.values.opaque_values import GroupTable, OpaqueClass, OpaqueValue
from concoord_ray.runtime.pickling.values.unpickling import IMPORTED, Factories, Finder
from concoord_ray.runtime.pickling.values.values import MissingCode
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty, is_out_of_memory


class _NeedsDefaults(Exception):
    """Raised to load the data again with the slower unpickler, which sets the defaults of a class's new fields.

    That is needed if instances cannot get those defaults from class attributes.
    """


class WouldShare(Exception):
    """Raised to copy a family's keys one by one, because each needs its own copy of a variable of the old code."""


class Rebuild(Reader):
    """Loads a copy of objects with other classes."""

    def __init__(
        self,
        library: Library,
        effects: Effects,
        group: GroupView,
        codes: Sequence[Code],
        names: dict[str, Any],
        by_id: dict[Any, Any],
    ) -> None:
        """Prepare to copy a ``group``: one object, or a temporary group of running keys that have the same codes.

        The first of ``codes`` has their new class, and ``names`` are all new classes, by "module:Class". ``by_id`` maps
        version ids to loaded classes; it is a scratch copy, to which new ones are added.
        """
        super().__init__(library, effects)
        self.group = group
        self._codes = list(codes)
        self._names = dict(names)
        self._by_id = by_id
        self._table = ClassTable(self._by_id, [self._names], replaces=True)  # Substitutes new classes by name.
        #: The id of the code that is replaced.
        self._replaced = group.objects[group.first_id].code.id
        #: The full names of the classes that the upgrade has sent.
        self._upgraded = frozenset(names)
        #: Whether a ``migrate`` function will run on the copy.
        self._migrates = False
        #: Whether the group was loaded, and has a suspended task.
        self._has_tasks = False
        #: The globals of the old functions in the copy, including those from before earlier upgrades, by their
        #: identities. Each comes with the id of the code whose helpers it contains.
        self._old_globals: dict[int, tuple[dict[str, Any], bytes]] = {}
        #: By the identity of a new function or module: the names of the old parts that it replaces, by code id.
        self._superseded: defaultdict[int, dict[bytes, str]] = defaultdict(dict)
        #: The old helpers that behave differently from the new helpers, by the identities of (globals, new helper).
        self._old_helpers: dict[tuple[int, int], Any] = {}
        #: For each new class that the data refer to: the fields of the versions that it has replaced.
        self.old_fields: defaultdict[type, set[tuple[str, ...]]] = defaultdict(set)
        #: For the same classes: the code of each such version, by its id. A version in an opaque value may have none.
        self._old_versions: defaultdict[type, dict[bytes, Code | None]] = defaultdict(dict)
        #: The versions of those classes in opaque values, by their ids.
        self._opaque_classes: dict[bytes, OpaqueClass] = {}
        #: By their old names: the classes that seem to have moved to another module, but have other fields there.
        self._moved_and_edited: dict[str, type] = {}
        #: For each old class that stays in the data for that reason: the new class.
        self.left_behind: dict[type, type] = {}
        #: Whether to use the slower unpickler, which gives stored values the defaults of their classes' new fields.
        self._fills_defaults = False
        self._resolved: dict[tuple[bytes, Reference], Any] = {}  # The memo of references to the old code.
        self._stored = {code.id: code.stored for code in group.codes}  # The pickled form of each old code.
        self._object_id = group.first_id  # The object to blame if loading hangs or crashes.

    def load_upgraded(self, targets: Sequence[Any], *, migrates: bool) -> Loaded:
        """Pickle the group if it is loaded, and return a copy that is unpickled with the new classes.

        ``targets`` are the waiters, alarms and grants in the loaded group to which sessions and timers refer. If the
        group is frozen (quarantined), the copy has None in place of values that cannot be pickled.
        """
        group = self.group
        self._migrates = migrates  # Whether the user's ``migrate`` function will run on the copy.
        data = self._write(targets) if group.unloaded is None else group.unloaded.data
        try:
            loaded = self._load_with_old_helpers(data)
        except _NeedsDefaults:  # A class has new fields, so retry with the slower unpickler that fills them in.
            self._fills_defaults = True
            loaded = self._load_with_old_helpers(data)
        code = self._codes[0]
        for object_id, record in group.objects.items():
            instance = loaded.instances[object_id]
            is_family = record.info.is_family  # Its instance only has the constructor's arguments.
            if code.id != self._replaced and not is_family and type(instance) not in (code.cls, NoneType):
                object.__setattr__(instance, "__class__", code.cls)  # A custom ``__reduce__`` has named the old class.
        self._move_frames(loaded)
        return loaded

    def _load_with_old_helpers(self, data: ChunkedBytes) -> Loaded:
        """Load the copy, and rebind the globals of its old functions to the helpers that they were written for.

        Raises WouldShare if keys that are copied together would share state in those globals.
        """
        loaded = self.load(self.group, data)
        # Loading has bound the old functions' globals to new helpers. Find those bindings.
        bindings = [
            (namespace, code_id, name, value)
            for namespace, code_id in self._old_globals.values()
            for name, value in namespace.items()
            if identity(value) in self._superseded
        ]
        # These contexts give the user code in unpickling the same clocks and identity hashes on every replica.
        with loading(self._effects, self._object_id), numbering(f"{self._object_id}/helpers"):
            # A helper is compared together with the helpers that it calls, so first restore all old helpers.
            for namespace, code_id, name, new in bindings:
                old_names = self._superseded[identity(new)]
                origin = code_id if code_id in old_names else next(iter(old_names))  # Prefer the function's own code.
                namespace[name] = self._copy(origin, old_names[origin])
            for namespace, _, name, new in bindings:
                if behaviour_of(namespace[name]) != behaviour_of(new):
                    self._old_helpers[identity(namespace), identity(new)] = namespace[name]
        # Use the new version of an unchanged helper, so that old and new code share its cache.
        for namespace, _, name, new in bindings:
            namespace[name] = self._old_helper(namespace, new)
        for namespace, _ in self._old_globals.values():
            if OLDER in namespace:
                namespace[OLDER] = self._codes[0].id  # Tag old globals with the code whose helpers they now share.
        # Keys in one batch would share what old functions store. A replica that restores a snapshot would separate
        # them, and so diverge.
        if len(self.group.objects) > 1 and self._old_globals and self._may_old_code_store():
            raise WouldShare
        return loaded

    def _old_helper(self, namespace: dict[str, Any], value: Any) -> Any:
        return self._old_helpers.get((identity(namespace), identity(value)), value)

    def _may_old_code_store(self) -> bool:
        """Return whether old functions may assign to a global, or fill a cache that the new code does not have."""
        new_caches = self.parts(self._codes[0]).caches.keys()
        for parts in map(self.parts, self.group.codes):
            if self._old_helpers and parts.caches.keys() - new_caches:
                return True
            if any(assigns_to_global(function.__code__) for function in parts.functions):
                return True
        return False

    def _move_frames(self, loaded: Loaded) -> None:
        """Switch suspended coroutine frames to the new code's functions, if function and helpers are unchanged.

        Such a frame behaves as before, but is no longer reported as running old code, and snapshots need not store that
        code for it. All other frames keep their old function.
        """
        if not loaded.tasks:
            return
        main_code = self._codes[0]
        # Exclude other versions of the object's class, which stored values may keep: no frame may move to those.
        full_names = main_code.stored.full_name, self._stored[self._replaced].full_name
        codes = [main_code, *(code for code in self._codes if code.stored.full_name not in full_names)]
        functions = [function for code in codes for function in self.parts(code).functions]
        new_code = coroutines.NewCode(functions, behaviour_of_globals, self._old_helper)
        for object_id, tasks in loaded.tasks.items():
            with loading(self._effects, object_id):
                new_code.adopt(tasks)

    def _write(self, targets: Sequence[Any]) -> ChunkedBytes:
        """Pickle the loaded group, and the functions and variables that its copy needs."""
        group = self.group
        records = group.objects.values()
        self._has_tasks = any(record.tasks is not None and record.tasks.pending for record in records)
        writer = Writer(self._library, self._effects)
        drops = group.frozen is not None
        data = writer.write(group, targets, drops=drops)
        self._stored = {code.id: writer.with_copies(code, group, drops=drops) for code in group.codes}
        return data

    def replaced_codes(self) -> Iterator[tuple[bytes, Code]]:
        """Yield (old id, new code) for the objects' class if it changes, and for each other class that is reloaded."""
        main_code, *others = self._codes
        old_ids = {code_id[:ID_BYTES]: code_id for code_id in self._stored}
        if main_code.id != self._replaced:
            yield self._replaced, main_code
        for code in others:
            if code.id not in self._stored and code.id[:ID_BYTES] in old_ids:
                yield old_ids[code.id[:ID_BYTES]], code

    def superseded_codes(self) -> Iterator[tuple[Code, Code]]:
        """Yield (old, new) for the objects' class and for each class of their values, if the upgrade replaces it."""
        by_name = {code.stored.full_name: code for code in reversed(self._codes)}
        for old in self.group.codes:
            new = self._codes[0] if old.id == self._replaced else by_name.get(old.stored.full_name)
            if new is not None and new.id != old.id:
                yield old, new

    def filled_caches(self, code_id: bytes) -> list[str]:
        """Return the names of the variables in which the caches of an old code have stored results."""
        return [name for name in self._stored[code_id].changed if is_of_cache(name) and not name.endswith(".clears")]

    def changed_variables(self, code_id: bytes) -> list[str]:
        """Return the names of the variables that methods have changed in a replaced code, except for caches."""
        return [name for name in self._stored[code_id].changed if not is_of_cache(name)]

    def old_value(self, code_id: bytes, name: str) -> Any:
        """Return a copy of a changed variable's old value, or ``NO_PART`` if it cannot be loaded with the new code."""
        with loading(self._effects, self._object_id), numbering(f"{self._object_id}/{name}"):
            try:
                return self._copy(code_id, name)
            except Exception as error:  # Whatever unpickling raises. The upgrade does not need the value.
                if is_out_of_memory(error):
                    raise
                return NO_PART

    def receive(self, pickled: bytes) -> Callable[[Any], Any]:
        """Unpickle the ``migrate`` function.

        The classes that arrive with it are added to the group's code, because ``migrate`` may store instances of them.
        """
        table = ClassTable(self._by_id, [self._names, *(code.names for code in self._codes)], replaces=True)
        function: Callable[[Any], Any] = table.load(pickled)
        self._by_id.update(table.received)
        for cls in table.classes():
            self._use(cls)
        return function

    def open_opaque(self, opaque: OpaqueValue) -> Any:
        """Permanently unpickle an opaque value with the new classes, since it uses one or ``migrate`` reads it.

        The replaced versions of its classes are recorded, so that the upgrade's checks find missing fields.
        """
        for opaque_class in opaque.classes():
            version = opaque_class.version
            if version.full_name in self._names:
                self._opaque_classes.setdefault(version.id, opaque_class)
                cls = self._names[version.full_name]
                _check_fields(version.full_name, version.fields, cls)
                self.old_fields[cls].add(version.fields)
                self._old_versions[cls].setdefault(version.id, None)
        table = GroupTable(self._by_id, [self._names, *(code.names for code in self._codes)], replaces=True)

        def load(data: bytes, resolve: Resolve) -> Any:
            return ConvertingUnpickler(io.BytesIO(data), Finder(table.factories, resolve), with_defaults).load()

        value = opaque.load(load, for_good=True)  # The container stores the unpickled value from now on.
        for cls in (*table.classes(), *table.replacements):
            self._use(cls)  # The group's codes must include each class that the value uses.
        return value

    def _restore_opaque(self, data: bytes | None, parts: tuple[Any, ...]) -> Any:
        """Restore an ``OpaqueValue``; or the value inside it, if that uses one of the upgraded classes."""
        opaque = OpaqueValue(data, parts)
        is_upgraded = any(version.full_name in self._upgraded for version in opaque.versions())
        return self.open_opaque(opaque) if is_upgraded else opaque

    def old_classes(self, cls: type) -> list[type]:
        """Return the other versions that a new class has replaced, with ``object`` for one that cannot be loaded."""
        new = received_version(cls)
        classes = []
        for class_id, code in self._old_versions[cls].items():
            if new is not None and class_id[:ID_BYTES] != new.id[:ID_BYTES]:
                loaded = code and call_or_empty(self._library.load, code)
                classes.append(loaded.classes[class_id] if loaded else object)
        return classes

    def changed_types(self) -> list[ChangedTypes]:
        """Return the changes of field types between the classes that the data had and their new versions."""
        changes: list[ChangedTypes] = []
        for cls in [cls for cls in self.old_fields if constructor_fields(cls)]:
            opaque = (self._opaque_classes.get(class_id) for class_id in self._old_versions[cls])
            unpickled = (call_or_empty(_load_alone, each) for each in opaque if each is not None)
            olds = [old for old in (*self.old_classes(cls), *unpickled) if isinstance(old, type)]
            changes += (ChangedTypes(old, cls, self._names) for old in olds)
        return [change for change in changes if change.fields]

    def new_codes(self) -> list[Code]:
        """Return all code that the copy uses, the main code first."""
        for cls in self._table.replacements:
            self._use(cls)
        return self._codes

    @override
    def _prepare(self, group: GroupView) -> None:
        """Carry the cached results over to the new code."""
        # If other objects use the new code already, copies would overwrite what they rely on.
        if self._codes[0].users == 1:
            self._copy_cached_results(self._codes[0])

    def _copy_cached_results(self, new: Code) -> None:
        """Copy the results of each function with a cache to the new code, unless that function is edited."""
        caches = self.parts(new).caches
        names = [name for name in self._stored[self._replaced].changed if name in caches]
        for name in names:
            cache, attribute = caches[name]
            setattr(cache, attribute, self._copy(self._replaced, name))
        if names:
            del self._parts[new]  # The data may refer to the results, so these must be found again.

    def _is_unchanged(self, code_id: bytes, name: str, value: Any) -> bool:
        """Return whether a variable of the old code is equal to ``value``."""
        before = self._copy(code_id, name)
        of_all_parts = digest_graph(before)
        if of_all_parts is None or of_all_parts != digest_graph(value):
            return False
        return full_digest(before) == full_digest(value)  # Only this digest covers the positions of iterators.

    @override
    def _unpickler(self, file: ChunkedReader | io.BytesIO, factories: Factories) -> Any:
        factories = {
            **factories,
            pickled_name(OpaqueValue): self._restore_opaque,
            IMPORTED: partial(_imported, factories[IMPORTED]),
        }
        factories[pickled_name(make_function)] = partial(self._create_function, factories[pickled_name(make_function)])
        if self._fills_defaults:
            return ConvertingUnpickler(file, Finder(factories, self._resolve), with_defaults)
        return super()._unpickler(file, factories)

    def _create_function(self, make: Callable[..., Any], code: CodeType, namespace: dict[str, Any], *more: Any) -> Any:
        """Create a function, and record its globals if it predates an earlier upgrade: it may share current helpers."""
        if OLDER in namespace:
            self._old_globals.setdefault(identity(namespace), (namespace, namespace[OLDER]))
        return make(code, namespace, *more)

    def _rebound(self, cls: Any) -> Any:
        """Return the old class ``cls``. If it uses a class that is replaced, return a copy that uses the new class."""
        pickled = ChunkedBytes()
        version = received_version(cls)
        StatePickler(pickled).dump(cls)
        others = {name: new for name, new in self._names.items() if version is None or name != version.full_name}
        table = ClassTable(self._by_id, [others], replaces=True)
        rebound = table.load(bytes(pickled))
        self._by_id.update(table.received)
        return rebound

    def _use(self, cls: Any) -> Any:
        """Add a class's code to the group's new codes, if the class was sent by value. Return the class."""
        version = received_version(cls)
        if version is not None and all(version.id not in code.classes for code in self._codes):
            code = self._library.code_of(cls)
            if all(known.id != code.id for known in self._codes):
                self._codes.append(code)
        return cls

    @override
    def _class_of(self, code_id: bytes) -> Any:
        return self._codes[0].cls

    @override
    def _resolve(self, code_id: bytes, reference: Reference) -> Any:
        """Resolve a reference to the old code against the new code, memoized so that shared values stay shared."""
        key = code_id, reference
        if key not in self._resolved:
            kind, *remainder = reference
            find: Any = {
                "class": self._resolve_class,
                "part": self._resolve_part,
                "cell": self._resolve_cell,
                "globals": self._new_globals,
            }[kind]
            self._resolved[key] = find(code_id, *remainder)
        return self._resolved[key]

    def _resolve_class(
        self, code_id: bytes, class_id: bytes, name: str, fields: tuple[str, ...], in_constructor: tuple[str, ...]
    ) -> Any:
        """Resolve a class in the data: the new class of that name, or else the old class, rebound to use new classes.

        ``code_id`` and ``class_id`` identify the old version. If it is replaced, it is recorded for the upgrade's
        checks. Raises UpgradeRefused if the fields are incompatible.
        """
        code = self._library.codes[code_id]
        # The name of a class that was defined in a function is unique only within one code. So in any code but the
        # replaced one, it may name an unrelated class. Code for another Python cannot be kept, so there the name
        # counts.
        may_be_unrelated = name.startswith(LOCAL) and code_id != self._replaced and code.is_runnable
        if name not in self._names and code_id == self._replaced:
            self._follow_move(code, name, fields)
        if name in self._names and not may_be_unrelated:
            cls = self._names[name]
            if not isinstance(cls, type):  # A TypeVar, as in a generic class that a method has made.
                return cls
            _check_fields(name, fields, cls)  # ``fields`` are the old version's stored attributes.
            self.old_fields[cls].add(in_constructor)  # The fields that the old constructor took.
            self._old_versions[cls][class_id] = code
            if not self._fills_defaults and _needs_defaults(cls, fields):
                raise _NeedsDefaults  # Restart the load with the slower unpickler, which sets new fields' defaults.
            return self._use(cls)  # ``_use`` adds the class's code to the group's codes.
        if not code.is_runnable:
            raise OtherPython(name or code.origin, code.stored.python or (), name)
        old = self._use(self._rebound(self._library.load(code).classes[class_id]))
        if name in self._moved_and_edited:  # It has moved to another module, where its fields differ.
            self.left_behind[old] = self._moved_and_edited[name]
        return old

    def _follow_move(self, old: Code, name: str, fields: tuple[str, ...]) -> None:
        """Map an old class's name to the new class, if the new code has a class of that name in another module.

        The ``__main__.State`` of a script is ``shop.State`` once that file is imported, as ``concoord upgrade`` does.
        Without this mapping, a stored member of the old enum would equal no member of the new enum.
        """
        if not old.is_runnable or name.startswith(LOCAL):
            return  # The old code cannot be inspected, or the class was defined in a function.
        old_names = self._library.load(old).names
        same_named = [
            cls
            for other, cls in self._codes[0].names.items()
            if other not in old_names and other.partition(":")[2] == name.partition(":")[2]
        ]
        if len(same_named) != 1:
            return
        if fields_of(same_named[0])[: len(fields)] == fields:  # Fields were at most appended.
            self._names[name] = same_named[0]
        else:
            self._moved_and_edited[name] = same_named[0]  # Old values keep the old class; the checks may refuse.

    def _resolve_part(self, code_id: bytes, name: str) -> Any:
        """Return the replacement for a function or variable of the old code that the data refer to.

        A function is replaced by the new code's function of the same name, and a variable by the new code's variable if
        that has an equal value. Otherwise the result is a copy of the old function or variable.
        """
        for code in self._codes:
            value = self.parts(code).find(name)
            if value is NO_PART or (isinstance(value, Collection) and self._can_migrate_reach(code_id, name)):
                continue  # ``migrate`` gets a copy of a collection, so that it cannot change what other objects share.
            if is_code(value) and not name.endswith("]"):  # An item, such as ``TABLE['x']``, is compared as data.
                if self._library.codes[code_id].is_runnable:  # Only then can the old version be loaded.
                    self._superseded[identity(value)][code_id] = name  # Old functions may need the old version back.
                return value
            if self._is_unchanged(code_id, name, value):
                return value
        copy = self._copy(code_id, name)
        if len(self.group.objects) > 1 and not is_code(copy) and not self._is_constant(code_id, name):
            raise WouldShare  # Each key needs its own copy of a mutable variable.
        return copy

    def _can_migrate_reach(self, code_id: bytes, name: str) -> bool:
        """Return whether ``migrate`` can reach a part of the old code through an attribute.

        It then gets a copy of a collection, so that it cannot change what other objects share. But a collection that
        only a frame holds stays shared, or a suspended ``LOG.append(await f())`` would lose its write.
        """
        return self._migrates and (not self._has_tasks or self._is_in_attributes(code_id, name))

    def _is_constant(self, code_id: bytes, name: str) -> bool:
        """Return whether only old functions refer to a variable, and none of them writes to it.

        Several keys may then share its copy. Copying a family's keys one by one takes ten times as long.
        """
        variable = name.partition("[")[0]
        if variable in self._stored[code_id].changed or last_name(variable) in self._written_names:
            return False
        return not self._is_in_attributes(code_id, name)

    def _is_in_attributes(self, code_id: bytes, name: str) -> bool:
        return identity(self.parts(self._library.codes[code_id]).find(name)) in self._in_attributes

    @cached_property
    def _in_attributes(self) -> set[int]:
        """The identities of all values reachable from the attributes of the loaded group's objects."""
        return set(map(identity, values_in([record.instance for record in self.group.objects.values()])))

    @cached_property
    def _written_names(self) -> set[str]:
        """The names of the shared variables that the functions of the old code seem to change."""
        functions = (function for code in self.group.codes for function in self.parts(code).functions)
        return {name for function in functions for name in changed_by(function.__code__)}

    def _resolve_cell(self, code_id: bytes, name: str) -> CellType:
        """Resolve a closure cell. Share the new code's cell if its value fits, so both see writes; or else make one."""
        value = self._resolve(code_id, ("part", name))
        for code in self._codes:
            cell = self.parts(code).cells.get(name)
            if cell is None:
                continue
            if cell.cell_contents is value or self._is_unchanged(code_id, name, cell.cell_contents):
                return cell
        if len(self.group.objects) > 1:
            raise WouldShare  # Each key needs its own new cell.
        return CellType(value)

    def _copy(self, code_id: bytes, name: str) -> Any:
        """Return a copy of a function or variable of the old code; the same copy each time."""
        key = code_id, ("copy", name)
        if key not in self._resolved:
            self._resolved[key] = self._unpickle_value(self._stored[code_id].copies[name])
        return self._resolved[key]

    def _new_globals(self, code_id: bytes, name: str) -> dict[str, Any]:
        """Return a new dict of globals for functions of the old code.

        Unpickling writes to this dict, so the globals of the new code cannot be used.
        """
        namespace: dict[str, Any] = {"__name__": name.partition(":")[0]}
        if code_id == self._replaced:
            namespace[OLDER] = code_id
        self._old_globals[identity(namespace)] = namespace, code_id
        return namespace

    @override
    def _recompiled(self, name: str, python: tuple[int, int]) -> CodeType:
        for code in self._codes:
            if name in self.parts(code).bytecode:
                return self.parts(code).bytecode[name]
        return super()._recompiled(name, python)


def _load_alone(opaque: OpaqueClass) -> Any:
    return ClassTable({}).load(opaque.pickled())


def _needs_defaults(cls: Any, old_fields: tuple[str, ...]) -> bool:
    """Return whether a class has new fields whose defaults an old instance cannot get from class attributes."""
    if not declares_fields(cls):
        return False
    if private_defaults_of(cls):  # The data do not say which of these the old class had.
        return True
    added = defaults_of(cls).keys() - old_fields
    return any(has_fixed_layout(cls) or not hasattr(cls, field) for field in added)


def _imported(find: Callable[[str, str], Any], module: str, name: str) -> Any:
    """Find a class or function. A suspended task may name one that exists only in another version of asyncio."""
    try:
        return find(module, name)
    except MissingCode:
        if not module.startswith("asyncio."):
            raise
        return coroutines.Vanished


def _check_fields(name: str, old: tuple[str, ...], cls: Any) -> None:
    """Raise UpgradeRefused if stored values would land in the wrong fields of ``cls``, or distinct keys be equal."""
    new = fields_of(cls)
    if not old or new == old:
        return
    # Tuples and slotted dataclasses are restored by position. Dict keys that differ only in a lost field would collide.
    is_positional = issubclass(cls, tuple) or (has_fixed_layout(cls) and hasattr(cls, "__setstate__"))
    is_key = user_defined_hash(cls) not in (None, object.__hash__)
    has_moved_field = new[: len(old)] != old
    has_lost_field = not set(old) <= set(new)
    if (is_positional and has_moved_field) or (is_key and has_lost_field):
        raise UpgradeRefused(
            f"{name} had the fields ({', '.join(old)}) and now has ({', '.join(new)}), so stored values would be mixed "
            f"up. Only add fields, at the end; or give the new class another name, and convert the values in migrate."
        )
