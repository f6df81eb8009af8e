"""Check, when a class is decorated, for code that would make its replicas differ.

Replicas execute the same methods in the same order and must reach the same state. A method that reads a file breaks
this, and it shows only later, on another machine, as a divergence. So ``check`` reads the bytecode of the methods, and
of the user's functions that they use, and looks up in a table of rules what each name stands for.

**Certain errors are refused** (``NotDeterministic``): threads, files, sockets, Ray, and strings that contain memory
addresses. **Possible errors cause a warning** (``NondeterminismWarning``): ``id``, the identity of a NaN,
and changes of globals or of a library's settings. Printing and logging are allowed, since they change no state. So are
the time and random numbers, which the executor takes from the log (``executor.sandbox``).

A false alarm is worse than a miss, because replicas also find differences by comparing their states. So the check
resolves names (globals, imports, and attributes of modules, classes and ``self``), but hardly tracks the flow of data.
It does not read ``@readonly`` methods, which run on one replica only, nor methods that run in the caller's process, nor
installed packages other than the class's own.
"""

from __future__ import annotations

import builtins
import dis
import functools
import inspect
import itertools
import logging
import math
import os
import re
import sys
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CellType, CodeType, CoroutineType, FunctionType, ModuleType
from typing import Any, Literal, NamedTuple

from concoord_ray.errors import ConfigurationError, NotDeterministic
from concoord_ray.pickling.code_versions import is_installed
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.methods import functions, guard_of, static

logger = logging.getLogger(__name__)

#: The modes of ``check``: "refuse" raises for definite errors and warns of possible ones, "warn" warns of both, and
#: "ignore" skips the check.
Determinism = Literal["refuse", "warn", "ignore"]

#: This package's own classes are checked by its tests, not in every process that imports them.
_OURS = f"{__name__.partition('.')[0]}."
_OUR_FILES = str(Path(__file__).resolve().parents[1])
#: The check reads at most this many functions for one class.
_FUNCTIONS = 300

#: Prefixes of the instructions that pop values and push none. All other instructions replace the values that they pop.
_TAKE_ONLY = ("POP", "STORE", "DELETE", "LIST_", "SET_", "DICT_", "MAP_", "END_")
#: Modules with lazily loaded attributes that the check may load. In all other modules it sees only the attributes that
#: are loaded already, since loading is slow.
_LAZY = ("concoord_ray", "concurrent.futures")
#: Functions that print or log a message.
_WRITERS = frozenset({"print", "debug", "info", "warn", "warning", "error", "exception", "critical", "log"})
#: How libraries name a function that changes the whole process, such as ``seterr``, ``set_option`` or ``manual_seed``.
_SETTER = re.compile(r"set(?!attr|item)|(use|enable|disable)(_|$)|(.*_)?seed$")


class NondeterminismWarning(UserWarning):
    """A replicated method may behave differently on each replica."""


def check(cls: type, methods: Mapping[str, int], determinism: Determinism) -> str:
    """Check that the methods of a class are deterministic. ``methods`` comes from ``runtime.methods.method_flags``.

    Returns what the class is suspected of, for ``Create.suspicion``; empty if nothing.

    Raises NotDeterministic, which names each finding, and ConfigurationError for an unknown value of ``determinism``.
    """
    if determinism not in ("refuse", "warn", "ignore"):
        raise ConfigurationError(f'determinism={determinism!r}: use "refuse", "warn" or "ignore".')
    if determinism == "ignore" or str(cls.__module__).startswith(_OURS):
        return ""
    found = findings(cls, methods)
    sure = [finding for finding in found if finding.rule.is_sure]
    if sure and determinism == "refuse":
        told = "\n".join(map(str, sure))
        if all(finding.rule.can_run for finding in sure):
            told += '\nIf this is harmless, decorate the class with @concoord.replicated(determinism="warn").'
        raise NotDeterministic(told)
    for finding in found:
        text = f'{finding} (@concoord.replicated(determinism="ignore") turns this warning off.)'
        warnings.warn_explicit(text, NondeterminismWarning, finding.file, finding.line, str(cls.__module__))
    suspects = (each for each in found if each.rule.is_sure or each.rule.may_differ)
    return next((f"{each.method} {each.rule.why} ({each.file}:{each.line})" for each in suspects), "")


class Rule(NamedTuple):
    """A reason why some code is wrong, and what to write instead."""

    why: str
    instead: str
    #: The names that break the rule, written as "module: name name; module.Class: name".
    names: str = ""
    #: Whether such code is sure to make replicas differ. If False, the finding is only a warning.
    is_sure: bool = True
    #: Whether such code runs at all on a replica, so that ``determinism="warn"`` can be suggested.
    can_run: bool = True
    #: Whether code that is not sure to differ may leave different states, which copies of the object can mend.
    may_differ: bool = False


_LATER = "use concoord.call_later(seconds, self.method), and let callers wait by @concoord.when or concoord.RateLimiter"

# fmt: off
#: ``*`` stands for all names in a module's ``__all__``. ``-fspath`` exempts ``fspath`` from a later ``*``.
#: If two rules have the same name, the first rule applies.
_RULES = (
    Rule("reads a clock of its own process", "use time.monotonic() or time.time()",
         "time: process_time process_time_ns thread_time thread_time_ns clock_gettime clock_gettime_ns"),
    Rule("creates an id that depends on its machine or process", "use uuid.uuid4()", "uuid: uuid1 uuid6 uuid7 getnode"),
    Rule("draws a different seed on each replica", "remove it: each call begins with a new seed", "torch: seed"),
    Rule("blocks every call of the ensemble", _LATER, "time: sleep"),
    Rule("sleeps or sets a timer in its own process", _LATER, "asyncio: sleep; threading: Timer", can_run=False),
    Rule("uses a lock of its own process", "remove it if it guards attributes, since calls run one at a time; if "
         "callers hold it between calls, give them a concoord.Lock.remote()",
         "threading: Lock RLock; asyncio: Lock; multiprocessing: Lock RLock", can_run=False),
    *(Rule("uses a synchronization primitive of its own process",
           f"keep a concoord_ray.threadingobject.D{name} instead, mark the method that waits @concoord.blocking, and "
           f"end it with 'return self.<attribute>.{waits}()', without await; or give callers a "
           f"concoord.{name}.remote(...)",
           f"threading: {name}; asyncio: {name}; multiprocessing: {name}; queue: {name}", can_run=False)
      for names, waits in (("Semaphore BoundedSemaphore", "acquire"), ("Event Condition Barrier", "wait"),
                           ("Queue LifoQueue PriorityQueue", "get")) for name in names.split()),
    Rule("ends its actor", "write concoord.delete(handle) in the caller", "ray.actor: exit_actor", can_run=False),
    Rule("asks where it runs, which differs between replicas", "pass the value as an argument", """
        os: getpid getppid getuid getgid getlogin getcwd getenv environ uname cpu_count; socket: gethostname getfqdn;
        platform: node platform uname system machine release version python_version; getpass: getuser;
        threading: get_ident get_native_id current_thread"""),
    Rule("uses threads, processes or an event loop",
         "start work in the caller, or by concoord.call_later(seconds, self.method)", """
        threading: *; multiprocessing: *; concurrent.futures.thread: ThreadPoolExecutor; signal: signal alarm setitimer;
        concurrent.futures.process: ProcessPoolExecutor; asyncio: -iscoroutine -iscoroutinefunction *;
        queue: SimpleQueue"""),
    Rule("does input or output", "do it in the caller, and pass the result as an argument", """
        builtins: open input; os: -fspath -fsencode -fsdecode -strerror -urandom *; shutil: *; tempfile: *;
        os.path: abspath exists expanduser getmtime getsize isdir isfile realpath; subprocess: *; glob: glob iglob;
        pathlib.Path: cwd exists glob home is_dir is_file iterdir mkdir open read_bytes read_text rename resolve rglob
        rmdir stat touch unlink write_bytes write_text; sqlite3: connect; urllib.request: urlopen urlretrieve;
        socket: socket create_connection create_server getaddrinfo gethostbyname; aiohttp: ClientSession; smtplib: SMTP;
        http.client: HTTPConnection HTTPSConnection; requests: get post put delete request Session;
        httpx: get post put delete request Client"""),
    Rule("calls Ray or the ensemble, and would do so on every replica", "do it in the caller", """
        ray: get put wait remote kill cancel get_actor get_runtime_context init shutdown nodes cluster_resources;
        ray.actor.ActorClass: remote;
        concoord_ray.api.ensemble: get delete init inspect list_objects shutdown status"""),
    Rule("asks for an address, which differs between replicas", "number things by a counter of the object",
         "builtins: id", is_sure=False, may_differ=True),
)
_SHOWN = Rule("shows an address, which differs between replicas",
              "show a name or attributes, or give its class a __repr__")
_AWAITS = Rule("awaits, and replicated methods have no event loop",
               "await in the caller, or put @concoord.when(lambda self: ...) above the method", can_run=False)
_NUMPYS_CLOCK = Rule("reads the clock of its replica", "use numpy.datetime64(datetime.now())")
_REMOTE = Rule("calls Ray, and would do so on every replica", "do it in the caller", is_sure=False)
_SHARED = Rule("changes something outside of its object", "keep it in an attribute of the object", is_sure=False)
_SETTING = Rule("changes a setting of its process, which later calls and snapshots do not keep",
                "use it in a with block in each method that needs it, as in 'with decimal.localcontext()'; for random "
                "numbers, keep a seeded generator in an attribute", is_sure=False)
_IDENTITY = Rule("compares a number or a string by its identity, which arguments and snapshots do not keep",
                 "write ==, or math.isnan(...) for a NaN", is_sure=False)
_ALIAS = Rule("lets an object share its attributes with a dict, which a snapshot would turn into two copies",
              "define __getattr__ and __setattr__, or use types.SimpleNamespace", is_sure=False)
# fmt: on


@functools.lru_cache(maxsize=1)
def _bans(_loaded: int) -> dict[int, tuple[Rule | None, str, Any]]:
    """Return a table of the functions and other objects that ``_RULES`` bans, keyed by their ``id``.

    Each value is (rule, name for messages, object); the rule is None for an exempt object. Only imported modules
    are searched. ``_loaded`` is the number of imported modules, so a new import invalidates the cache.
    """
    found: dict[int, tuple[Rule | None, str, Any]] = {}
    for rule in _RULES:
        for path, _, names in (part.strip().partition(": ") for part in rule.names.split(";")):
            outer, _, last = path.rpartition(".")
            namespace = sys.modules.get(path) or vars(sys.modules.get(outer, builtins)).get(last)
            for text in names.replace("*", " ".join(getattr(namespace, "__all__", ()))).split():
                name = text.removeprefix("-")
                obj = (
                    static(namespace.__mro__, name)[1]
                    if isinstance(namespace, type)
                    else getattr(namespace, name, None)
                )
                is_error = isinstance(obj, type) and issubclass(obj, BaseException)
                if obj is os.environ or (_is_code(obj) and not is_error):
                    what = f"{path}.{name}()".removeprefix("builtins.")
                    found.setdefault(id(obj), (rule if name == text else None, what, obj))
    return found


def forget_bans() -> None:
    """Look up the banned names again at the next check. Call this after replacing one of them, such as ``ray.get``."""
    _bans.cache_clear()


def _is_code(obj: Any) -> bool:
    """Return whether an object is callable, or is a descriptor such as a ``classmethod`` or a ``property``."""
    return callable(obj) or hasattr(type(obj), "__get__")


class Finding(NamedTuple):
    """One line of code that makes replicas differ, or may do so."""

    #: The method that contains this line, or reaches it through other functions, as "Class.method".
    method: str
    file: str
    line: int
    #: The offending code, such as ``time.time()``.
    what: str
    rule: Rule

    def __str__(self) -> str:
        instead = self.rule.instead[0].upper() + self.rule.instead[1:]
        return f"{self.method} {self.rule.why}: {self.what} at {self.file}:{self.line}. {instead}."


def findings(cls: type, methods: Mapping[str, int]) -> list[Finding]:
    """Return the nondeterministic lines in a class's constructor, methods and ``@when`` conditions.

    ``@readonly`` methods and methods that run in the caller's process are skipped.
    """
    scan = _Scan(cls)
    for name, flags in {"__new__": 0, "__init__": 0, **methods}.items():
        try:
            if not flags & MethodFlag.IN_CALLER:
                scan.read_method(name, flags)
        except Exception:  # Skip unusual code, and the bytecode of future versions of Python.
            logger.debug("%s could not be read", scan.method, exc_info=True)
    return [each for each, attribute in scan.found.values() if attribute is None or scan.are_sets.get(attribute)]


class _Scan:
    """Collects the ``Finding``s of one class, from its methods and all the functions that they use."""

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self._package = str(cls.__module__).partition(".")[0]
        self._seen: set[CodeType] = set()
        #: The method that is being read, as "Class.method".
        self.method = ""
        #: The findings, each with an optional attribute name. A finding with an attribute is reported only if that
        #: attribute turns out to be a set.
        self.found: dict[tuple[str, int, str], tuple[Finding, str | None]] = {}
        #: For each attribute, written "Class.name": whether every value that the methods assign to it is a ``set``.
        self.are_sets: dict[str, bool] = {}

    def read_method(self, name: str, flags: int) -> None:
        """Check a method and its ``@when`` condition. Skip ``@readonly`` methods, which run on one replica only."""
        self.method = f"{self._cls.__name__}.{name}"
        member = static(self._cls.__mro__, name)[1]
        if not flags & MethodFlag.READONLY:
            if flags & MethodFlag.GUARDED:
                self.read(guard_of(getattr(self._cls, name)).function, self._cls)
            self.read(member, self._cls)

    def note(self, file: str, line: int, what: str, rule: Rule, attribute: str | None = None) -> None:
        """Add a finding. If ``attribute`` is given, the finding is reported only if that attribute is always a set."""
        self.found.setdefault((file, line, what), (Finding(self.method, file, line, what, rule), attribute))

    def is_users(self, function: FunctionType) -> bool:
        """Return whether a function is the user's code: in the checked class's package, or in no installed package."""
        if str(function.__globals__.get("__name__")).partition(".")[0] == self._package:
            return True
        file = function.__code__.co_filename
        return not (file.startswith(("<frozen", _OUR_FILES)) or is_installed(file))

    def read(self, member: Any, cls: type | None) -> None:
        """Check the user's functions in ``member``. ``cls`` is the class that ``member`` belongs to, if known."""
        for function in functions(member):
            code = function.__code__
            if code in self._seen or len(self._seen) >= _FUNCTIONS or not self.is_users(function):
                continue
            self._seen.add(code)
            cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
            known = {name: _Value(name, cell.cell_contents) for name, cell in cells if cell != CellType()}
            if cls is not None and code.co_argcount and not isinstance(member, staticmethod):
                is_class = isinstance(member, classmethod)
                known[code.co_varnames[0]] = _Value(cls.__name__, cls) if is_class else _Value(cls=cls)
            _Function(self, code, function.__globals__, known).read()


# Reading bytecode.


class _Value(NamedTuple):
    """A value as far as the check knows it: the object itself, or only its class, or only its name."""

    #: The variable or attribute name through which the code most recently accessed the value.
    name: str = ""
    obj: Any = None
    cls: type | None = None
    attribute: str | None = None
    #: Whether it is a library's function, or what that returns for the whole process, as ``decimal.getcontext()`` does.
    is_of_library: bool = False

    @property
    def kind(self) -> type | None:
        return self.cls if self.obj is None else type(self.obj)

    @property
    def is_set(self) -> bool:
        return self.kind is set or self.kind is frozenset


_BLANK = _Value()


def _steps(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions without prefixes such as EXTENDED_ARG. Split the pairs that Python 3.13 joins into one."""
    prefix = None
    for instruction in dis.get_instructions(code):
        step, prefix = instruction._replace(offset=(prefix or instruction).offset), None  # Jumps go to the prefix.
        if "FAST" in step.opname and isinstance(step.argval, tuple):
            for op, name in zip(re.findall("LOAD_FAST|STORE_FAST", step.opname), step.argval, strict=True):
                yield step._replace(opname=op, opcode=dis.opmap[op], argval=name)
        elif step.opname in ("EXTENDED_ARG", "PRECALL", "KW_NAMES"):
            prefix = step
        else:
            yield step


def _effect(step: dis.Instruction, *, jump: bool = False) -> int:
    """Return the change of the stack's height. For CALL it includes the effect of Python 3.11's PRECALL."""
    return -(step.arg or 0) - 1 if step.opname == "CALL" else dis.stack_effect(step.opcode, step.arg, jump=jump)


class _Function:
    """Checks the bytecode of one function from start to end, simulating the interpreter's stack with ``_Value``s.

    At a call, the top of the stack holds the callee and its arguments; those of enclosing calls are below. An
    instruction that ``_result`` does not handle only changes the height of the stack, as ``dis`` reports it. So the new
    instructions of a later Python do no harm.
    """

    def __init__(self, scan: _Scan, code: CodeType, names: Mapping[str, Any], known: dict[str, _Value]) -> None:
        self._scan = scan
        self._code = code
        self._globals = names
        self._steps = list(_steps(code))
        self._at = 0
        self._stores = Counter(step.argval for step in self._steps if step.opname in ("STORE_FAST", "STORE_DEREF"))
        #: The known values of variables that are set once.
        self._known = {name: value for name, value in known.items() if not self._stores[name]}
        self._stores.update(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
        #: The stack begins with enough blanks for all exception handlers, which pop values that nothing has pushed.
        self._stack = [_BLANK] * (50 - sum(min(_effect(step), 0) for step in self._steps))

    def read(self) -> None:
        """Check the function, and then the functions nested in it."""
        stack = self._stack
        heights: dict[int, int] = {}
        for at, step in enumerate(self._steps):
            self._at = at
            del stack[heights.get(step.offset, len(stack)) :]  # Drop what the previous branch has pushed.
            if step.opcode in dis.hasjrel or step.opcode in dis.hasjabs:
                heights.setdefault(step.argval, len(stack) + _effect(step, jump=True))
            result, effect = self._result(step), _effect(step)
            stack[len(stack) + min(effect, 0) :] = [result or _BLANK] * effect
            if result or (effect < 0 and not step.opname.startswith(_TAKE_ONLY)):
                stack[-1] = result or _BLANK
        for inner in self._code.co_consts:
            if isinstance(inner, CodeType):
                outer = {name: self._known[name] for name in inner.co_freevars if name in self._known}
                _Function(self._scan, inner, self._globals, outer).read()

    def _note(self, what: str, rule: Rule, attribute: str | None = None) -> None:
        code, offset = self._code, self._steps[self._at].offset
        line = next((line for first, last, line in code.co_lines() if first <= offset < last), None)
        self._scan.note(code.co_filename, line or code.co_firstlineno, what, rule, attribute)

    def _result(self, step: dis.Instruction) -> _Value | None:
        """Return what is known of the value that an instruction puts on the stack."""
        op, name, stack = step.opname, step.argval, self._stack
        top = stack[-1]
        if op.startswith(("LOAD_FAST", "LOAD_DEREF")):
            value = self._known.get(name, _BLANK)
            return value if value.obj is None else self._use(name, value.obj)
        if op in ("LOAD_GLOBAL", "LOAD_NAME"):
            return self._use(name, self._globals.get(name, getattr(builtins, name, None)))
        if op in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"):
            return self._attribute(top, name)
        if op.startswith("LOAD_SUPER"):
            return self._attribute(_Value(obj=super), name)
        if op == "IMPORT_NAME":
            return _Value(name, sys.modules.get(name if top.obj else name.partition(".")[0]))
        if op == "LOAD_CONST":
            return _Value(obj=name)
        if op.startswith("CALL") and "INTRINSIC" not in op:
            return self._call(step)
        if op in ("PUSH_NULL", "DUP_TOP", "COPY"):
            return stack[-(step.arg or 1)]
        if op == "BUILD_SET":
            return _Value(cls=set)
        if op.startswith(("BINARY", "INPLACE")):  # An operation on sets gives a set.
            return stack[-2] if stack[-2].is_set or stack[-2].attribute else None
        if op.startswith(("FORMAT", "CONVERT")):
            self._show(stack[_effect(step) - 1])
            return _Value(cls=str)
        if op in ("SWAP", "ROT_TWO"):
            other = -(step.arg or 2)
            stack[-1], stack[other] = stack[other], top
        elif op.startswith("ROT"):
            stack[-4:] = [_BLANK] * 4
        elif op in ("STORE_FAST", "STORE_DEREF") and self._stores[name] == 1:
            self._known[name] = top
        else:
            self._check(op, name)
        return None

    def _check(self, op: str, name: Any) -> None:
        """Report an instruction that breaks a rule without calling anything."""
        stack, top = self._stack, self._stack[-1]
        if op == "IS_OP" and type(top.obj) in (float, str, bytes):
            self._note(f"... is {top.name or repr(top.obj)}", _IDENTITY)
        elif op == "CONTAINS_OP" and type(stack[-2].obj) is float and math.isnan(stack[-2].obj):
            self._note(f"{stack[-2].name} in ...", _IDENTITY)
        elif op == "GET_AWAITABLE" and top.cls is not CoroutineType:
            self._note("await", _AWAITS)
        elif op == "STORE_GLOBAL":
            self._note(f"global {name}", _SHARED)
        elif op == "STORE_SUBSCR" and stack[-2].is_of_library and stack[-2].obj is not os.environ:
            self._note(f"{stack[-2].name}[...] = ...", _SETTING)
        elif (op, name) == ("STORE_ATTR", "__dict__") and top.cls is not None:
            if stack[-2].cls is top.cls or hasattr(top.cls, stack[-2].name):  # The object itself, or a class attribute.
                self._note("__dict__ = ...", _ALIAS)
        elif op == "STORE_ATTR" and (top.obj is not None or top.is_of_library):
            self._note(f"{top.name}.{name} = ...", _SETTING if top.obj is None else _SHARED)
        elif op == "STORE_ATTR" and top.cls is not None and stack[-2].attribute != f"{top.cls.__qualname__}.{name}":
            attribute = f"{top.cls.__qualname__}.{name}"
            self._scan.are_sets[attribute] = stack[-2].is_set and self._scan.are_sets.get(attribute, True)

    def _use(self, name: str, obj: Any, cls: type | None = None, *, is_imported: bool = False) -> _Value:
        """Return the ``_Value`` for a name. If ``obj`` is a function, assume that it is called, and check it too."""
        if obj is os.environ and (rule := _bans(len(sys.modules))[id(obj)][0]):
            self._note("os.environ", rule)
        elif _is_code(obj):
            self._scan.read(obj, cls)
        is_global = isinstance(obj, classmethod) or (cls is None and getattr(obj, "__module__", "") != "logging")
        is_own = any(map(self._scan.is_users, functions(obj))) if _is_code(obj) else not is_imported
        return _Value(name, obj, is_of_library=is_global and not is_own)

    def _attribute(self, of: _Value, name: str) -> _Value:
        """Return the ``_Value`` of the attribute ``name`` of ``of``. If it is a function or property, check it too."""
        if isinstance(of.obj, ModuleType):
            is_lazy = of.obj.__name__ in _LAZY
            obj = getattr(of.obj, name, None) if is_lazy else vars(of.obj).get(name)
            return self._use(name, obj, is_imported=is_installed(vars(of.obj).get("__file__") or ""))
        cls = of.obj if isinstance(of.obj, type) else of.kind
        if cls is None or (of.is_of_library and not callable(of.obj) and not hasattr(cls, name)):
            return _Value(name, is_of_library=of.is_of_library)
        mro = cls.__mro__
        if cls is super:
            this, after = (self._known.get(each, _BLANK) for each in ((*self._code.co_varnames, "")[0], "__class__"))
            cls = this.cls or object
            mro = tuple(itertools.dropwhile(lambda base: base is not after.obj, cls.__mro__))[1:]
        member, attribute = static(mro, name)[1], f"{cls.__qualname__}.{name}"
        if _is_code(member) and attribute not in self._scan.are_sets:  # An assigned attribute may hide the member.
            value = self._use(name, member, cls)
            if callable(member) or isinstance(member, classmethod):
                return value
        return _Value(name, attribute=None if isinstance(of.obj, type) else attribute)

    def _call(self, step: dis.Instruction) -> _Value:
        at = len(self._stack) + _effect(step)
        if sys.version_info < (3, 11) and step.opname != "CALL_METHOD":
            at -= 1
        callee, arg = self._stack[at], (*self._stack[at + 1 :], _BLANK)[0]
        obj = callee.obj
        rule, what, _ = _bans(len(sys.modules)).get(id(obj), (None, "", None))
        if rule is not None:
            self._note(what, rule)
        elif callee.name == "datetime64" and type(arg.obj) is str and arg.obj in ("now", "today"):
            self._note(f"numpy.datetime64({arg.obj!r})", _NUMPYS_CLOCK)
        elif callee.name == "remote" and obj is None and callee.attribute in (None, "RemoteFunction.remote"):
            self._note(".remote()", _REMOTE)
        elif any(obj is each for each in (str, repr, ascii, format)):
            self._show(arg)
        elif obj is next and arg.obj is not None:
            self._note(f"next({arg.name})", _SHARED)
        elif obj is super:
            return callee
        elif callee.is_of_library and callee.name.startswith("get") and at == len(self._stack) - 1:
            return _Value(f"{callee.name}()", is_of_library=True)
        elif callee.is_of_library and self._changes_setting(callee, self._stack[at + 1 :]):
            self._note(f"{callee.name}()", _SETTING)
        if not isinstance(obj, type):  # Awaiting a user's coroutine is allowed: its own code is checked instead.
            is_read = any(inspect.iscoroutinefunction(each) and self._scan.is_users(each) for each in functions(obj))
            return _Value(cls=CoroutineType) if is_read else _BLANK
        for name in ("__new__", "__init__"):
            self._scan.read(static(obj.__mro__, name)[1], obj)
        is_known = str(obj.__module__).partition(".")[0] in sys.stdlib_module_names
        return _Value(cls=obj) if is_known or static(obj.__mro__, "__new__")[0] is object else _BLANK

    def _changes_setting(self, callee: _Value, args: list[_Value]) -> bool:
        """Return whether the current call of a library's function changes the process for later calls.

        Such a call is a statement. Its name may say so; or a constructor gives it only constants, so that it cannot
        change the object. A seed in a method that goes on is meant for that method.
        """
        rest, is_constructor = [step.opname for step in self._steps[self._at + 1 :]], self._code.co_name == "__init__"
        is_used = "seed" in callee.name and not is_constructor and any(op.startswith("CALL") for op in rest)
        has_constants = bool(args) and all(type(each.obj) in (str, int, float, bool, tuple) for each in args)
        is_setter = _SETTER.match(callee.name) or (is_constructor and has_constants and callee.name not in _WRITERS)
        return rest[:1] == ["POP_TOP"] and bool(is_setter) and not is_used

    def _is_within(self, callees: frozenset[str]) -> bool:
        """Return whether the current instruction computes part of an argument to a function named in ``callees``."""
        return any(each.name in callees for each in self._stack)

    def _show(self, value: _Value) -> None:
        """Report formatting of an object whose repr has a memory address, unless printed or logged."""
        if self._is_within(_WRITERS):
            return
        mro = () if value.kind is None else value.kind.__mro__
        if mro and all(static(mro, name)[0] is object for name in ("__format__", "__str__", "__repr__")):
            self._note(f"the repr of an instance of {mro[0].__qualname__}", _SHOWN)
