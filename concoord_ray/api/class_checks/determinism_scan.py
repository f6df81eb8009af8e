"""Scan the bytecode of a replicated class's methods for code that breaks a rule in ``class_checks.determinism_rules``.

The scan reads bytecode because a class may have no source, as in an interactive session. It is a minimal abstract
interpreter: it runs nothing, and resolves only chains of names, such as ``os.path.exists``. A *step* is one
instruction, and its *value* is the object that it loads, or None if unknown. ``_Instance`` represents values such as
``self``. Stack depth is tracked only to tell a call from a mention, as in ``isinstance(value, threading.Thread)``.

``following`` is the next step. A *member* is a class attribute, and a *helper* is user code outside the checked class.
``_CHECKED_CLASS`` stands for that class, whose name is still unbound during the scan. To *read* code is to scan it.
"""

from __future__ import annotations

import builtins
import inspect
import logging
import os
import sys
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.api.class_checks.determinism_rules import (
    BLOCKS_IN_RAY,
    GRAD_MODE,
    INPUT_OR_OUTPUT,
    NUMPYS_CLOCK,
    OUTSIDE_STATE,
    PROCESS_SETTING,
    REMOTE_CALL,
    SAME_CONSTANT,
    SHARED_DICT,
    SHARED_STATE,
    Rule,
    resolve_denylist,
)
from concoord_ray.api.class_checks.library_classes import authors_module
from concoord_ray.api.class_checks.references import AbstractFrame, Callee, OwnInstance, bind, frame_of
from concoord_ray.api.class_checks.shared_state import SharedStateSearch
from concoord_ray.interpreter.cpython.instructions import ATTRIBUTE_LOADS, LOADS, Instruction, Instructions, Op
from concoord_ray.protocol.commands import MethodFlag, any_has
from concoord_ray.runtime.accepted_calls import instead_of_blocking
from concoord_ray.runtime.class_members import find_definition, functions_in
from concoord_ray.runtime.known_tools import is_checked_by_typeguard
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.packages.installed import is_installed

logger = logging.getLogger(__name__)

#: Symbolic links stay unresolved, as in the file names of bytecode.
_OUR_FILES = str(Path(__file__).parents[2])
#: The check reads at most this many functions for one class.
_MAX_FUNCTIONS = 300
#: Modules with lazily loaded attributes that the check may load. In all other modules it sees only the attributes that
#: are loaded already, since loading is slow.
_LAZY = ("concoord_ray", "concurrent.futures")


class Finding(NamedTuple):
    """One line of code that makes replicas diverge, or may do so."""

    #: The method that contains this line, or reaches it through other functions, as "Class.method".
    method: str
    file: str
    line: int
    #: The offending code, such as ``os.getpid()``.
    code_text: str
    rule: Rule
    #: Whether the line is outside of the class, in a function or another class that the method uses.
    is_in_helper: bool = False

    def __str__(self) -> str:
        instead = self.rule.instead[0].upper() + self.rule.instead[1:]
        return f"{self.method} {self.rule.reason}: {self.code_text} at {self.file}:{self.line}. {instead}."


def findings(cls: type, methods: Mapping[str, int]) -> list[Finding]:
    """Return the nondeterministic lines in a class's constructor and methods.

    Methods that run in the caller's process are skipped. Replicas do not compare the results of a ``@readonly`` method,
    so only its changes of shared variables count.
    """
    scan = _scan(cls, methods)  # Skips the ``@readonly`` methods.
    found = list(scan.findings.values())
    for name, flags in methods.items():
        if flags & MethodFlag.READONLY and not flags & MethodFlag.IN_CALLER:
            scan.read_method(name)
    shared: dict[tuple[str, int], Finding] = {}
    for finding in scan.shared_changes():
        shared.setdefault((finding.file, finding.line), finding)
    others = (each for each in found if each.rule is not OUTSIDE_STATE or (each.file, each.line) not in shared)
    return [*others, *shared.values()]


def unused_class_methods(cls: type, methods: Mapping[str, int]) -> list[str]:
    """Return the class methods and static methods in ``methods`` that no instance method or constructor uses."""
    names = [name for name in methods if _is_public_class_method(cls, name)]
    if not names:
        return []
    scan = _scan(cls, {name: flags for name, flags in methods.items() if name not in names})
    return [name for name in names if not scan.has_read(find_definition(cls.__mro__, name)[1])]


def does_io(cls: type, method: str) -> bool:
    """Return whether a method, or the user's code that it reaches, uses files or the network, or starts a program."""
    scan = _ClassScan(cls, {})
    scan.read_method(method)
    return any(finding.rule is INPUT_OR_OUTPUT for finding in scan.findings.values())


def _scan(cls: type, methods: Mapping[str, int]) -> _ClassScan:
    scan = _ClassScan(cls, methods)
    for name, flags in {"__new__": 0, "__init__": 0, **methods}.items():
        if not flags & (MethodFlag.IN_CALLER | MethodFlag.READONLY):
            scan.read_method(name)
    return scan


def _is_public_class_method(cls: type, name: str) -> bool:
    return not name.startswith("_") and isinstance(find_definition(cls.__mro__, name)[1], (classmethod, staticmethod))


class _ClassScan:
    """Collects the ``Finding``s of one class, from its methods and all the functions that they use."""

    def __init__(self, cls: type, methods: Mapping[str, int]) -> None:
        self._methods = methods
        self.denylist = resolve_denylist()
        #: By file, line and code. A line that several methods reach is reported for the first of them.
        self.findings: dict[tuple[str, int, str], Finding] = {}
        self.cls = cls
        #: The method that is being read, as "Class.method".
        self._method = ""
        self._is_in_helper = False
        self._package = authors_module(cls).partition(".")[0]
        self._seen: set[CodeType] = set()
        #: The functions that were read, each with the method that has reached it.
        self._frames: list[tuple[str, AbstractFrame]] = []
        #: Those of the frames that callers enter directly.
        self._entries: set[AbstractFrame] = set()

    def read_method(self, name: str) -> None:
        """Check one method of the class."""
        cls = self.cls
        self._method = f"{cls.__name__}.{name}"
        try:
            member = find_definition(cls.__mro__, name)[1]
            for callee in bind(member, OwnInstance(cls, cls.__mro__), cls):  # A caller may omit any default.
                frame = frame_of(callee, keywords={})
                self._frames.append((self._method, frame))
                if not name.startswith("_") or name.endswith("__"):
                    self._entries.add(frame)
            self.read(member, cls)
        except Exception:  # Skip unusual code, and the bytecode of future versions of Python.
            logger.debug("%s could not be read", self._method, exc_info=True)

    def report(self, file: str, line: int, code_text: str, rule: Rule) -> None:
        """Record a finding for the method being scanned, unless another method has already reached the same code."""
        if rule is BLOCKS_IN_RAY:  # ``ray.get`` or ``ray.wait``. How to await instead depends on the method.
            advice = instead_of_blocking(
                rule.instead,
                is_constructor=self._method.endswith((".__init__", ".__new__")),
                is_plain=not any_has(  # If so, the advice adds that an await would let calls interleave.
                    {**method_flags(self.cls), **self._methods}, MethodFlag.ON_LOOP | MethodFlag.LIMITED
                ),
            )
            rule = rule._replace(instead=advice)
        finding = Finding(self._method, file, line, code_text, rule, is_in_helper=self._is_in_helper)
        self.findings.setdefault((file, line, code_text), finding)

    def read(self, member: Any, cls: type | None) -> None:
        """Scan each user-defined function in ``member`` once. ``cls`` is the class that owns ``member``, if known."""
        for function in filter(self._is_users, functions_in(member)):
            code = function.__code__
            if code in self._seen or len(self._seen) >= _MAX_FUNCTIONS:
                continue
            self._seen.add(code)
            callees = [] if cls is None else bind(member, OwnInstance(cls, cls.__mro__), cls)
            self._frames.append((self._method, frame_of(Callee(function, callees[0].bound if callees else ()))))
            cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
            variables = {name: cell.cell_contents for name, cell in cells if cell != CellType()}  # Skip empty cells.
            if cls is not None and code.co_argcount and not isinstance(member, staticmethod):  # Bind ``self``/``cls``.
                variables[code.co_varnames[0]] = cls if isinstance(member, classmethod) else _Instance(cls, cls.__mro__)
            was_in_helper = self._is_in_helper  # Restored below, since the scan recurses into callees.
            self._is_in_helper = cls is not self.cls
            try:
                _FunctionScan(self, code, function.__globals__, variables).read()
            finally:
                self._is_in_helper = was_in_helper

    def shared_changes(self) -> Iterator[Finding]:
        """Yield the lines that change a shared variable, in the functions that were read."""
        search = SharedStateSearch(self.cls, self._is_users, (frame.function for _, frame in self._frames))
        for method, frame in self._frames:
            try:
                search.search(frame)
            except Exception:  # As in ``read_method``.
                logger.debug("%s could not be read", method, exc_info=True)
        for method, frame in self._frames:
            for function, operation, description in search.changes_in(frame, is_entry=frame in self._entries):
                yield Finding(method, function.__code__.co_filename, operation.line, description, SHARED_STATE)

    def has_read(self, member: Any) -> bool:
        """Return whether the scan has reached a member of the class."""
        innermost = next(functions_in(member), None)  # Other members may have the same wrappers.
        return innermost is not None and innermost.__code__ in self._seen

    def _is_users(self, code: Any) -> bool:
        """Return whether a function, class or module is in the checked class's package, or in no installed package."""
        file: str | None
        if type(code) is FunctionType:
            module, file = code.__globals__.get("__name__"), code.__code__.co_filename
        else:
            module = code.__name__ if issubclass(type(code), ModuleType) else code.__module__
            file = getattr(sys.modules.get(module), "__file__", None)
        if str(module).partition(".")[0] in (self._package, "__main__"):
            return True
        return file is not None and not (file.startswith(("<frozen", _OUR_FILES)) or is_installed(file))


class _Instance(NamedTuple):
    """Stands for ``self``, ``super()`` or a new ``Path``. Their attributes are looked up in the classes of ``mro``."""

    cls: type
    mro: tuple[type, ...]


#: Stands for the result of ``decimal.getcontext()``. A method may read it, and only a change is reported.
_DECIMAL_CONTEXT = _Instance(object, object.__mro__)
#: Stands for the checked class in ``type(self)``, ``self.__class__``, and its own name, which is not defined yet. Only
#: its public class methods and static methods are followed.
_CHECKED_CLASS = _Instance(type, ())


class _FunctionScan:
    """Checks the names in one function, such as ``helper``, ``os.path.exists`` and ``self._save``.

    A name is one instruction that loads a variable, and one more for each attribute. Its **value** is the object that
    it currently refers to, or None if unknown. A user-defined function is scanned wherever it is mentioned, as in
    ``key=rank``. A class or a denylisted function counts only where it is called.
    """

    def __init__(self, scan: _ClassScan, code: CodeType, namespace: Mapping[str, Any], known: dict[str, Any]) -> None:
        """Prepare to scan one function. ``namespace`` is its globals, and ``scan`` collects the class's findings."""
        self._scan = scan
        self._code = code
        self._globals = namespace
        self._variables = known  # The values of the local and closure variables, by name.
        #: The module of the last ``import`` statement.
        self._imported: ModuleType | None = None
        #: The values of the steps so far. Two entries of padding let checks always look back two steps.
        self._values: list[Any] = [None, None]
        self._instructions = Instructions(code)
        #: Stand-ins for the results of ``Path()``, ``type(self)`` and ``decimal.getcontext()``, by the call's offset.
        self._results: dict[int, _Instance] = {}

    def read(self) -> None:
        """Check the function, and then the functions nested in it."""
        steps = self._instructions.steps
        for step, following in zip(steps, [*steps[1:], steps[-1]], strict=True):
            value = self._value_of(step)
            if step.op in LOADS:
                self._check_value(value, step, following)
            self._check_assignment(step, following)
            self._check_remote(step)  # Reports ``self.method.remote``, which fails: ``self`` is not a handle.
            self._values.append(value)
        for inner in self._code.co_consts:
            if isinstance(inner, CodeType):
                outer = {name: self._variables.get(name) for name in inner.co_freevars}  # Its closure's values.
                _FunctionScan(self._scan, inner, self._globals, outer).read()

    def _value_of(self, step: Instruction) -> Any:
        """Return the object that an instruction leaves on the stack, or None if unknown. Track local variables."""
        name = step.argument
        if step.op in (Op.LOAD_GLOBAL, Op.LOAD_CELL) and self._names_checked_class(name):
            return _CHECKED_CLASS
        if step.op in (Op.LOAD_GLOBAL, Op.LOAD_NAME):
            return self._globals.get(name, getattr(builtins, name, None))
        if step.op in (Op.LOAD_LOCAL, Op.LOAD_CELL):
            return self._variables.get(name)
        if step.op in ATTRIBUTE_LOADS:
            return self._attribute(self._values[-1], name)
        if step.op is Op.LOAD_FROM_SUPER:
            return self._attribute(self._super(), name)
        if step.op is Op.CALL and self._values[-1] is super:  # ``super()`` before Python 3.12.
            return self._super()
        if step.offset in self._results:  # As in ``Path(name).read_text()``.
            return self._results[step.offset]
        if step.op is Op.IMPORT_MODULE:
            self._imported = sys.modules.get(name)
            return sys.modules.get(name.partition(".")[0])  # ``import a.b`` binds ``a``.
        if step.op is Op.IMPORT_FROM:
            return self._attribute(self._imported, name)
        if step.op is Op.STORE_VARIABLE:
            self._variables[name] = self._values[-1]
        return None

    def _names_checked_class(self, name: str) -> bool:
        """Return whether ``name`` will be bound to the checked class. In a notebook it may still hold an old one."""
        cls = self._scan.cls
        is_same_module = self._globals.get("__name__") == cls.__module__
        return name == cls.__name__ and is_same_module and self._variables.get(name, self._globals.get(name)) is not cls

    def _is_self(self, value: Any) -> bool:
        return type(value) is _Instance and value.cls is self._scan.cls

    def _attribute(self, owner: Any, name: str) -> Any:
        """Statically resolve ``owner.name``, or return None. If it is a user-defined method, scan it too."""
        if isinstance(owner, ModuleType):  # Loading a lazy attribute is slow, so only ``_LAZY`` modules may do so.
            return getattr(owner, name, None) if owner.__name__ in _LAZY else vars(owner).get(name)
        if name == "__class__" and self._is_self(owner):
            return _CHECKED_CLASS
        if owner is _CHECKED_CLASS and _is_public_class_method(self._scan.cls, name):
            owner = self._scan.cls  # Otherwise the placeholder stays, and resolves to None: its MRO is empty.
        if owner is None:
            return None
        if type(owner) is _Instance:
            cls, mro = owner
        else:
            cls = owner if isinstance(owner, type) else type(owner)
            mro = cls.__mro__
        member = find_definition(mro, name)[1]
        self._scan.read(member, cls)
        # On an instance, trust only methods: its own attributes may shadow the class's other members.
        is_known = owner is cls or type(member) is FunctionType
        return member if is_known else None

    def _super(self) -> _Instance | None:
        """Return the value of ``super()``: ``self``, with only the classes after the one that defines this method."""
        instance = self._variables.get(self._code.co_varnames[0]) if self._code.co_argcount else None
        defining_class = self._variables.get("__class__")
        if type(instance) is not _Instance or defining_class not in instance.mro:
            return None
        return _Instance(instance.cls, instance.mro[instance.mro.index(defining_class) + 1 :])

    def _check_value(self, value: Any, step: Instruction, following: Instruction) -> None:
        """Check a loaded value against the rules, and scan its code if it is user-defined."""
        if value is os.environ:  # The only denylisted object that is used without a call.
            self._check_denylist(value, step)
        elif following.op is Op.IS and _is_copied_constant(value):
            self._report(step, f"is {step.argument}", SAME_CONSTANT)  # A snapshot copies a str, float or tuple.
        elif callable(value) or isinstance(value, classmethod):
            if callable(value) and not isinstance(value, type):  # A class is scanned only where it is called.
                self._scan.read(value, None)
            call_offset = self._instructions.find_call(step, following)
            if call_offset is not None:
                self._check_call(value, call_offset, step, following)

    def _check_call(self, called: Any, call_offset: int, step: Instruction, following: Instruction) -> None:
        """Check a function or class that ``step`` has loaded, and that the instruction at ``call_offset`` calls.

        Scan a called class's constructor, record call results that can be resolved later, and report denylisted calls.
        Harmless forms are exempt: reading the decimal context, a scoped grad mode, and an in-memory SQLite database.
        """
        if called is Path:
            self._results[call_offset] = _Instance(Path, Path.__mro__)
        if (
            called is type
            and following.op is not Op.LOAD_CONSTANT
            and self._is_self(self._variables.get(following.argument))
        ):
            self._results[call_offset] = _CHECKED_CLASS  # ``type(self)``.
        if isinstance(called, type):
            for name in ("__new__", "__init__"):
                self._scan.read(find_definition(called.__mro__, name)[1], called)
        entry = self._scan.denylist.get(id(called))
        if entry is not None and entry.code_text == "decimal.getcontext()":
            self._results[call_offset] = _DECIMAL_CONTEXT  # Only an assignment to it is reported, later.
        elif entry is not None and entry.rule is GRAD_MODE:
            if self._instructions.drops_result(call_offset):  # So no ``with`` restores the setting.
                self._check_denylist(called, step)
        elif entry is None or entry.code_text != "sqlite3.connect()" or not self._is_in_memory(following):
            self._check_denylist(called, step)
        is_given_now = following.op is Op.LOAD_CONSTANT and following.argument in ("now", "today")
        if step.argument == "datetime64" and is_given_now:
            self._report(step, f"numpy.datetime64({following.argument!r})", NUMPYS_CLOCK)

    def _is_in_memory(self, argument: Instruction) -> bool:
        """Return whether an instruction loads the name of SQLite's private database in memory."""
        name = self._globals.get(argument.argument) if argument.op is Op.LOAD_GLOBAL else argument.argument
        return type(name) is str and name == ":memory:"

    def _check_denylist(self, value: Any, step: Instruction) -> None:
        entry = self._scan.denylist.get(id(value))
        if entry is None or entry.rule is None:
            return
        if value is globals and is_checked_by_typeguard(self._code):
            return
        self._report(step, entry.code_text, entry.rule)

    def _check_assignment(self, step: Instruction, following: Instruction) -> None:
        """Report a write to state outside the object: to a global, or to an attribute of a class, module or global."""
        stored, owner = self._values[-2:]  # ``owner.x = stored`` loads these two just before its store.
        if step.op is Op.STORE_GLOBAL:
            self._report(step, f"global {step.argument}", OUTSIDE_STATE)
        elif step.op is Op.STORE_ATTRIBUTE:
            if step.argument == "__dict__" and stored is not None and owner is not _DECIMAL_CONTEXT:
                # Passing such an object as an argument or result makes separate copies of its attributes and the dict.
                self._report(step, "__dict__ = ...", SHARED_DICT)
            else:
                self._check_changed_attribute(owner, step.argument, step)
        elif step.op is Op.COPY and following.op is Op.LOAD_ATTRIBUTE:  # As in ``Shop.sold += 1``.
            self._check_changed_attribute(owner, following.argument, step)

    def _check_changed_attribute(self, owner: Any, attribute: str, step: Instruction) -> None:
        if owner is _DECIMAL_CONTEXT:
            if not self._code.co_flags & inspect.CO_COROUTINE:  # A task has its own context, as in asyncio.
                self._report(step, "decimal.getcontext()", PROCESS_SETTING)
        elif owner is not None and type(owner) is not _Instance:  # A class, a module or a global's value.
            self._report(step, f".{attribute} = ...", OUTSIDE_STATE)

    def _check_remote(self, step: Instruction) -> None:
        """Report ``self.method.remote``."""
        receiver, method = self._values[-2:]
        is_own_method = type(receiver) is _Instance and type(method) is FunctionType and not hasattr(method, "remote")
        if step.op in ATTRIBUTE_LOADS and step.argument == "remote" and is_own_method:
            self._report(step, f"self.{method.__name__}.remote()", REMOTE_CALL)

    def _report(self, step: Instruction, code_text: str, rule: Rule) -> None:
        self._scan.report(self._code.co_filename, step.line, code_text, rule)


def _is_copied_constant(value: Any) -> bool:
    """Return whether loading a snapshot replaces this constant by an equal copy, which breaks ``is`` comparisons."""
    return issubclass(type(value), (str, float, tuple)) and not issubclass(type(value), (Enum, _Instance))
