"""Read in bytecode which variables and attributes a function uses, which it changes, and which modules it imports."""

from __future__ import annotations

import dis
import functools
from collections.abc import Iterator
from itertools import pairwise
from types import CodeType

from concoord_ray.interpreter.cpython.code_objects import nested_code

#: Methods that change a list, set, dict or deque.
_CHANGING = frozenset(
    {
        "add", "append", "appendleft", "clear", "discard", "extend", "insert", "pop", "popitem", "popleft", "remove",
        "setdefault", "sort", "update",
    }
)  # fmt: skip
_SWAPS = frozenset({"SWAP", "ROT_TWO", "ROT_THREE"})
#: The size of the caches, in functions. Encoding one class analyses each of its functions about twenty times.
_CACHED = 4096
_LOADS_VARIABLE = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF")
_LOADS_ATTRIBUTE = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")


class NameUses:
    """The names that a function uses, together with the functions and classes that are nested in it."""

    def __init__(self, code: CodeType) -> None:
        self._code = code
        steps = (step for inner in nested_code(code) for step in dis.get_instructions(inner))
        self._steps = [step for step in steps if step.opname != "EXTENDED_ARG"]

    def loaded_globals(self, *, in_class_bodies: bool = False) -> list[str]:
        """Return the name in each load of a global, in order. A class body's names may be its own instead."""
        loads = ("LOAD_GLOBAL", "LOAD_NAME") if in_class_bodies else ("LOAD_GLOBAL",)
        return [step.argval for step in self._steps if step.opname in loads]

    def read_attributes(self) -> set[str]:
        """Return the attributes that it reads or calls, of any object."""
        return self._operands(*_LOADS_ATTRIBUTE)

    def attributes_of_values(self) -> set[str]:
        """Return the attributes that it reads or calls, except directly of ``self`` or of a global."""
        names = set()
        for step, after in pairwise(self._steps):
            loaded = step.argval[-1] if "FAST" in step.opname and type(step.argval) is tuple else step.argval  # Fused.
            is_self = ("FAST" in step.opname or step.opname == "LOAD_DEREF") and loaded == "self"
            if after.opname in _LOADS_ATTRIBUTE and not is_self and step.opname != "LOAD_GLOBAL":
                names.add(after.argval)
        return names

    def assigned_attributes(self) -> set[str]:
        """Return the attributes that it assigns to, of any object."""
        return self._operands("STORE_ATTR")

    def deleted_attributes(self) -> set[str]:
        """Return the attributes that it deletes, of any object."""
        return self._operands("DELETE_ATTR")

    def changed_variables(self) -> set[str]:
        """Return ``changed_by`` with the closure's variables, and without those that only share an attribute's name."""
        # ``model.config.rate = rate`` does not change the variable ``rate``.
        only_read = self.assigned_attributes() & self._operands(*_LOADS_VARIABLE) - self._operands("STORE_GLOBAL")
        nonlocals = self._operands("STORE_DEREF").intersection(self._code.co_freevars)
        return set(changed_by(self._code)) - only_read | nonlocals

    def fields_read(self, variable: str) -> list[str]:
        """Return the attributes that it reads of a shared variable; none if it also uses the variable as a whole."""
        pairs = pairwise(self._steps)
        uses = [after for step, after in pairs if step.opname in _LOADS_VARIABLE and step.argval == variable]
        return sorted({use.argval for use in uses}) if all(use.opname in _LOADS_ATTRIBUTE for use in uses) else []

    def _operands(self, *opnames: str) -> set[str]:
        return {step.argval for step in self._steps if step.opname in opnames}


def directly_assigned_attributes(code: CodeType) -> set[str]:
    """Return the attributes that a function assigns to, of any object, but not in its nested functions."""
    return {step.argval for step in dis.get_instructions(code) if step.opname == "STORE_ATTR"}


def attributes_read_from_self(code: CodeType) -> list[str] | None:
    """Return the name in each ``self.name`` of a method, or None if it also uses its first parameter in another way."""
    read = []
    for step, following in pairwise(dis.get_instructions(code)):
        names = step.argval if type(step.argval) is tuple else (step.argval,)  # 3.13 fuses two loads into one.
        if "FAST" in step.opname and code.co_varnames[0] in names:
            if names[-1] != code.co_varnames[0] or following.opname != "LOAD_ATTR":
                return None
            read.append(following.argval)
    return read


def assigns_to_global(code: CodeType) -> bool:
    """Return whether a function, or a function nested in it, assigns to a global."""
    return any(step.opname == "STORE_GLOBAL" for inner in nested_code(code) for step in dis.get_instructions(inner))


@functools.lru_cache(_CACHED)
def imported_by(code: CodeType) -> tuple[str, ...]:
    """Return the name of each module that an ``import`` statement inside a function imports."""
    steps = (step for inner in nested_code(code) for step in dis.get_instructions(inner))
    return tuple(step.argval for step in steps if step.opname == "IMPORT_NAME")


@functools.lru_cache(_CACHED)
def changed_by(code: CodeType) -> tuple[str, ...]:
    """Return the names of the shared variables that a function assigns to, or whose contents it changes.

    For ``Stock.sold += 1`` that is "sold", and for ``CACHE[key] = value`` it is "CACHE". Such variables look like
    constants, but are counters, registries or caches, so their values must not be part of a class's version. Attributes
    that are set on ``self`` or on another local variable are left out. The search looks only at names in the bytecode,
    and does not know which objects they refer to.
    """
    return tuple(name for inner in nested_code(code) for name in _changed_in(list(dis.get_instructions(inner))))


def _changed_in(steps: list[dis.Instruction]) -> Iterator[str]:
    for index, step in enumerate(steps):
        if step.opname == "STORE_GLOBAL":
            yield step.argval
        elif step.opname == "STORE_ATTR":
            if not _loads_local_object(steps[_find_target(steps, index, skipped=0)]):
                yield step.argval
        elif step.opname in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            yield from _loaded_shared_name(steps[_find_target(steps, index, skipped=1)])
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD") and step.argval in _CHANGING and index:
            yield from _loaded_shared_name(steps[index - 1])


def _loads_local_object(step: dis.Instruction) -> bool:
    """Return whether an instruction loads a local variable, other than the class that a class method receives."""
    name = step.argval[-1] if isinstance(step.argval, tuple) else step.argval  # Python 3.13 may load two at once.
    return step.opname.startswith("LOAD_FAST") and name not in ("cls", "klass")


def _loaded_shared_name(step: dis.Instruction) -> Iterator[str]:
    """Yield the name that an instruction loads, unless it is a local variable."""
    if step.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR", "LOAD_DEREF"):
        yield step.argval


def _find_target(steps: list[dis.Instruction], index: int, *, skipped: int) -> int:
    """Find the object that ``steps[index]`` changes, and return the index of the instruction that loads it.

    ``skipped`` is the number of operands above that object on the stack: 1 for the key in ``x[key] = value``.
    """
    if steps[index - 1].opname in _SWAPS:  # As in ``x.y += 1``: the new value lies above the object.
        while steps[index - 1].opname in _SWAPS:
            index -= 1
        skipped += 1
    for _ in range(skipped):
        height = 0  # Walk backwards until the instructions passed have pushed exactly one operand, net.
        while height != 1 and index:
            index -= 1
            height += dis.stack_effect(steps[index].opcode, steps[index].arg, jump=False)
    return max(0, index - 1)
