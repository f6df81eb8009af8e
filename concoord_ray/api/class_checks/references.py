"""Resolve the expressions of ``cpython.data_flow`` to the globals, class attributes and defaults that they refer to.

Nothing runs. An expression resolves to a ``SharedVariable``, to an ``OwnInstance`` such as ``self``, to a ``Callee``,
to ``GIVEN``, or to None if any of that is in doubt. So ``self.items`` is the class's attribute only if no code assigns
an attribute of that name, and it is a default only if every such assignment stores a shared value.
"""

from __future__ import annotations

import builtins
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.interpreter.cpython.data_flow import CALL, CALLS, ITEM, Action, Operation, Root, Value, operations_of
from concoord_ray.runtime.class_members import find_definition, functions_in, without_additions
from concoord_ray.runtime.pickling.interface.classes import variables_of

CONTAINERS = list, dict, set, deque, bytearray
#: An argument of the replicated call, or a part of one.
GIVEN = object()
#: The value of a ``SharedVariable`` item that may not exist yet.
SOME_ITEM = object()
#: The methods of a dict that return its values.
_GETTERS = frozenset({"get", "setdefault", "values", "items"})
#: Code that uses these names may assign any attribute.
_DYNAMIC = frozenset({"setattr", "__setattr__", "__dict__", "vars"})
#: The number of items that stand for all items of a container.
_SAMPLE = 100


@dataclass(frozen=True)
class SharedVariable:
    """A value in a global, a class attribute or a default."""

    #: The variable, such as "the global CARTS".
    description: str
    value: Any = field(compare=False)
    #: Whether a property returns it for only some objects.
    is_conditional: bool = False


@dataclass(frozen=True, eq=False)
class OwnInstance:
    """An instance that belongs to the object. ``mro`` has the classes in which to look up its members."""

    cls: type
    mro: tuple[type, ...]


@dataclass(frozen=True, eq=False)
class Callee:
    """A function, and what its first parameter is bound to, if anything."""

    function: FunctionType
    bound: tuple[object, ...] = ()


@dataclass(frozen=True, eq=False)
class AbstractFrame:
    """A function, and what its parameters resolve to."""

    function: FunctionType
    arguments: Mapping[str, object]

    @property
    def key(self) -> object:
        """A value that is equal for frames in which everything resolves alike."""
        arguments = self.arguments.items()
        return self.function, *((name, id(each.cls) if type(each) is OwnInstance else each) for name, each in arguments)

    @property
    def operations(self) -> tuple[Operation, ...]:
        """The function's operations."""
        return operations_of(self.function.__code__)


def bind(member: Any, instance: object, cls: type) -> list[Callee]:
    """Return the functions in a member of ``cls``, as called on ``instance``. The undecorated function is first."""
    bound = () if isinstance(member, staticmethod) else (instance,)
    if isinstance(member, classmethod):
        bound = (SharedVariable(cls.__name__, cls),)
    is_method = isinstance(member, (FunctionType, classmethod, staticmethod, property))
    return [Callee(function, bound) for function in functions_in(member)] if is_method else []


def frame_of(
    callee: Callee, arguments: Iterable[object] = (), keywords: Mapping[str, object] | None = None
) -> AbstractFrame:
    """Return the frame of a call. Unless ``keywords`` is None, the omitted parameters have their defaults."""
    function = callee.function
    code = function.__code__
    given = dict(zip(code.co_varnames[: code.co_argcount], (*callee.bound, *arguments), strict=False))
    if keywords is not None:
        defaults = {
            name: SharedVariable(f"the default of {name} in {function.__name__}()", value)
            for name, value in variables_of(function).bound.items()
            if name not in code.co_freevars and issubclass(type(value), (*CONTAINERS, Iterator))
        }
        given = defaults | given | dict(keywords)
    return AbstractFrame(
        function,
        {
            name: value
            for name, value in given.items()
            if isinstance(value, (SharedVariable, OwnInstance)) or value is GIVEN
        },
    )


class Resolver:
    """Resolves the expressions in the code that one class uses."""

    def __init__(
        self, cls: type, is_own: Callable[[Any], bool], helpers: Iterable[FunctionType] = (), *, trusts_items: bool
    ) -> None:
        """Prepare to resolve expressions.

        Only the modules and classes for which ``is_own`` holds are looked into. ``helpers`` are further functions that
        may assign attributes. With ``trusts_items``, the present items of a container stand for its later ones.
        """
        self._cls = cls
        self._is_own = is_own
        self._helpers = list(helpers)
        self._trusts_items = trusts_items
        #: By (class, name): what an attribute resolves to. It is None while that is being found, to end any cycle.
        self._attributes: dict[tuple[int, str], object] = {}

    def resolve(self, value: Value, frame: AbstractFrame) -> object:
        """Return what an expression in a frame refers to."""
        found, steps = self._root(value, frame)
        for step, following in zip(steps, (*steps[1:], ""), strict=False):
            if found is None:
                break
            if step in _GETTERS and following in CALLS and (found is GIVEN or _may_be_dict(found)):
                found = _Getter(self._item(found))
            else:
                found = self._step(found, step)
        return found

    def called_frame(self, call: Operation, frame: AbstractFrame) -> AbstractFrame | None:
        """Return the frame that a call enters, or None if its function is unknown."""
        callee = self.resolve(call.target, frame)
        if type(callee) is not Callee:
            return None
        if call.keywords is None:
            return frame_of(callee)
        arguments = [self.resolve(argument, frame) for argument in call.arguments]
        n_positional = len(arguments) - len(call.keywords)
        keywords = dict(zip(call.keywords, arguments[n_positional:], strict=True))
        return frame_of(callee, arguments[:n_positional], keywords)

    def has_own_attributes(self, value: Any) -> bool:
        """Return whether the attributes of a value count as shared: a library's object, like a logger, may have any."""
        is_code = issubclass(type(value), (type, ModuleType))
        return type(value) is SimpleNamespace or self._is_own(value if is_code else type(value))

    def _root(self, value: Value, frame: AbstractFrame) -> tuple[object, tuple[str, ...]]:
        """Return what the beginning of an expression refers to, and the remaining steps."""
        name, function = value.origin, frame.function
        if value.root is Root.ARGUMENT:
            return frame.arguments.get(name), value.steps
        if value.root not in (Root.GLOBAL, Root.CLOSURE):
            return None, ()
        if name == self._cls.__name__ and function.__module__ == self._cls.__module__:  # The name is not bound yet.
            return SharedVariable(name, self._cls), value.steps
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        closure = {name: cell.cell_contents for name, cell in cells.items() if cell != CellType()}
        if value.root is Root.CLOSURE:  # Data in a closure, as in a decorator's, may well be meant to be shared.
            is_code = issubclass(type(closure.get(name)), (type, FunctionType, ModuleType))
            return _variable(name, closure[name]) if is_code else None, value.steps
        found = function.__globals__.get(name, getattr(builtins, name, None))
        instance = frame.arguments.get(function.__code__.co_varnames[0]) if function.__code__.co_argcount else None
        if found is super and type(instance) is OwnInstance:
            mro = instance.cls.__mro__
            later = next((mro[index + 1 :] for index, base in enumerate(mro) if base is closure.get("__class__")), ())
            return OwnInstance(instance.cls, later), value.steps[1:]
        if found is type and value.steps[:1] == (CALL,) and type(instance) is OwnInstance and _asks_own_type(frame):
            return SharedVariable(instance.cls.__name__, instance.cls), value.steps[1:]
        return _variable(f"the global {name}", found), value.steps

    def _step(self, owner: object, step: str) -> object:
        if step in CALLS:
            if type(owner) is SharedVariable and issubclass(type(owner.value), type) and owner.value is not type:
                return OwnInstance(owner.value, owner.value.__mro__)
            return owner.item if type(owner) is _Getter else None
        if step == ITEM or owner is GIVEN:
            return self._item(owner)
        if type(owner) is OwnInstance:
            return self._instance_attribute(owner, step)
        return self._shared_attribute(owner, step) if type(owner) is SharedVariable else None

    def _item(self, owner: object) -> object:
        if type(owner) is not SharedVariable:
            return GIVEN if owner is GIVEN else None
        container = owner.value
        if container is not SOME_ITEM and not issubclass(type(container), CONTAINERS):
            return None
        if not self._trusts_items:
            return SharedVariable(
                f"{owner.description}[...]".replace("[...][...]", "[...]"), SOME_ITEM, owner.is_conditional
            )
        if type(container) is defaultdict and container.default_factory in (list, dict, set, deque):
            return SharedVariable(owner.description, container.default_factory())
        if type(container) not in (list, dict):
            return None
        items = list(islice(container.values() if type(container) is dict else container, _SAMPLE))
        are_alike = bool(items) and all(type(item) is type(items[0]) for item in items)
        return SharedVariable(owner.description, items[0]) if are_alike else None

    def _shared_attribute(self, owner: SharedVariable, name: str) -> object:
        value = owner.value
        if not self.has_own_attributes(value):
            return None
        if issubclass(type(value), ModuleType):
            return _variable(f"the global {value.__name__}.{name}", vars(value).get(name))
        if issubclass(type(value), type):
            member = find_definition(value.__mro__, name)[1]
            return Callee(member) if type(member) is FunctionType else self._member(value.__mro__, name, None)
        attributes = object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}
        if name in attributes:
            return SharedVariable(owner.description, attributes[name])
        return self._member(type(value).__mro__, name, owner)

    def _member(self, mro: tuple[type, ...], name: str, instance: object) -> object:
        """Return a method or a class attribute."""
        definer, member = find_definition(mro, name)
        if definer is None or isinstance(member, property):
            return None
        if callees := bind(member, instance, mro[0]):
            return callees[0]
        return (
            SharedVariable(f"the class attribute {definer.__name__}.{name}", member) if self._is_own(definer) else None
        )

    def _instance_attribute(self, instance: OwnInstance, name: str) -> object:
        if name == "__class__":
            return SharedVariable(instance.cls.__name__, instance.cls)
        member = self._member(instance.mro, name, OwnInstance(instance.cls, instance.cls.__mro__))
        if type(member) is Callee:
            return member
        key = id(instance.cls), name
        if key not in self._attributes:
            self._attributes[key] = None
            self._attributes[key] = self._data_attribute(instance, name, member)
        return self._attributes[key]

    def _data_attribute(self, instance: OwnInstance, name: str, of_class: object) -> object:
        """Return what an attribute refers to, judging by all assignments to it, or by its property's results."""
        definition = find_definition(instance.mro, name)[1]
        if not isinstance(definition, property):
            return _common(list(self._assigned(instance, name)) or [of_class])
        for callee in bind(definition, instance, instance.cls)[:1]:
            frame = frame_of(callee)
            results = [self.resolve(each.target, frame) for each in frame.operations if each.action is Action.RETURN]
            return _common(results) or self._conditional_item(frame)
        return None

    def _conditional_item(self, getter: AbstractFrame) -> SharedVariable | None:
        """Return the item of a global dict that a property looks up, and may return."""
        for operation in () if self._trusts_items else getter.operations:
            target = operation.target
            is_get = operation.action is Action.CALL and target.name in _GETTERS
            if target.root is Root.GLOBAL and (is_get or operation.action is Action.GET_ITEM):
                item = self._item(self.resolve(target.parent if is_get else target, getter))
                if type(item) is SharedVariable:
                    return replace(item, is_conditional=True)
        return None

    def _assigned(self, instance: OwnInstance, name: str) -> Iterator[object]:
        """Yield each value that some code may assign to an attribute of this name."""
        cls = instance.cls
        constructor = find_definition(cls.__mro__, "__init__")[1]
        frames = {function: AbstractFrame(function, {}) for function in self._helpers}
        for member in (member for base in cls.__mro__ for member in without_additions(vars(base)).values()):
            method = member.fset if isinstance(member, property) else member
            for callee in bind(method, instance, cls) if type(method) is FunctionType else ():
                frames[callee.function] = frame_of(callee, keywords={} if member is constructor else None)
        for function, frame in frames.items():
            names = {name for code in nested_code(function.__code__) for name in code.co_names}
            if self._trusts_items and not _DYNAMIC.isdisjoint(names):
                yield None
            for operation in frame.operations if name in names else ():
                is_assignment = operation.action is Action.SET_ATTRIBUTE and operation.target.name == name
                if is_assignment and operation.arguments not in ((), (operation.target,)):  # Not ``del`` or ``+=``.
                    yield self.resolve(operation.arguments[0], frame)


@dataclass(frozen=True, eq=False)
class _Getter:
    """A method such as ``get``, which returns ``item``."""

    item: object


def _common(found: list[Any]) -> object:
    """Return the first of several results, if all are shared, or all are instances of one class."""
    are_shared = all(type(each) is SharedVariable for each in found)
    are_alike = are_shared or all(type(each) is OwnInstance and each.cls is found[0].cls for each in found)
    return found[0] if found and are_alike else None


def _variable(description: str, value: Any) -> object:
    return Callee(next(functions_in(value))) if type(value) is FunctionType else SharedVariable(description, value)


def _asks_own_type(frame: AbstractFrame) -> bool:
    """Return whether each ``type(...)`` in a method is ``type(self)``."""
    arguments = (Value(Root.ARGUMENT, frame.function.__code__.co_varnames[0]),)
    calls = (each for each in frame.operations if each.action is Action.CALL)
    return all(call.arguments == arguments for call in calls if call.target == Value(Root.GLOBAL, "type"))


def _may_be_dict(found: object) -> bool:
    return type(found) is SharedVariable and (found.value is SOME_ITEM or issubclass(type(found.value), dict))
