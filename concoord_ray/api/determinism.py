"""Check, when a class is decorated, for code that would make its replicas differ.

A method that reads a file or asks for its process id leaves another state on each replica, and that shows only later.
So the check goes through the names that the methods use, such as ``os.getpid`` (``api.determinism_scan``), and looks up
what they stand for in a table (``api.determinism_rules``). It follows the user's own functions and classes.

**Certain errors are refused** (``NotDeterministic``): threads, files, sockets and Ray. **Possible errors cause a
warning** (``NondeterminismWarning``): ``id``, and changes of globals or of a library's settings.

A false alarm is worse than a miss, because the executor notices what a library does (``executor.side_effects``), and
replicas compare their states. So the check knows no value that is computed. It does not read ``@readonly`` methods,
which run on one replica only, nor methods that run in the caller's process, nor installed packages other than the
class's own.
"""

from __future__ import annotations

import builtins
import dis
import logging
import os
import sys
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, Literal, NamedTuple

from concoord_ray.errors import ConfigurationError, NotDeterministic
from concoord_ray.pickling.sent_by_value import is_installed
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.class_members import find_definition, functions_in
from concoord_ray.runtime.methods import guard_of

logger = logging.getLogger(__name__)

#: The modes of the check: "refuse" raises for certain errors and warns of possible ones, "warn" warns of both, and
#: "ignore" skips the check.
Determinism = Literal["refuse", "warn", "ignore"]

#: This package's own classes are checked by its tests, not in every process that imports them.
_OURS = f"{__name__.partition('.')[0]}."
_OUR_FILES = str(Path(__file__).resolve().parents[1])
#: The check reads at most this many functions for one class.
_MOST_FUNCTIONS = 300
#: Modules with lazily loaded attributes that the check may load. In all other modules it sees only the attributes that
#: are loaded already, since loading is slow.
_LAZY = ("concoord_ray", "concurrent.futures")
_LOAD_ATTRIBUTE = ("LOAD_ATTR", "LOAD_METHOD")


class NondeterminismWarning(UserWarning):
    """A replicated method may behave differently on each replica."""


def check_determinism(cls: type, methods: Mapping[str, int], determinism: Determinism) -> None:
    """Check that the methods of a class are deterministic. ``methods`` comes from ``runtime.methods.method_flags``.

    Raises NotDeterministic, which names each finding, and ConfigurationError for an unknown value of ``determinism``.
    """
    if determinism not in ("refuse", "warn", "ignore"):
        raise ConfigurationError(f'determinism={determinism!r}: use "refuse", "warn" or "ignore".')
    if determinism == "ignore" or str(cls.__module__).startswith(_OURS):
        return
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


_LATER = "await asyncio.sleep(seconds) in an async method, or use concoord.call_later(seconds, self.method)"

# fmt: off
_SEEDS = Rule("seeds a global generator, which has a new seed in each call",
              "keep a seeded generator in an attribute, such as random.Random(seed)",
              "random: seed; numpy.random: seed; torch: manual_seed", is_sure=False)
_SETTINGS = Rule("changes a setting of its process, which later calls and snapshots do not keep",
                 "use a with block in each method that needs it, as in 'with decimal.localcontext()'", """
    decimal: getcontext setcontext; csv: register_dialect; locale: setlocale; numpy: seterr; pandas: set_option;
    torch: set_default_dtype set_default_device use_deterministic_algorithms""", is_sure=False)
#: ``*`` stands for all names in a module's ``__all__``. ``-fspath`` exempts ``fspath`` from a later ``*``.
#: If two rules have the same name, the first rule applies.
_RULES = (
    Rule("reads a clock of its own process", "use time.monotonic() or time.time()",
         "time: process_time process_time_ns thread_time thread_time_ns clock_gettime clock_gettime_ns"),
    Rule("creates an id that depends on its machine or process", "use uuid.uuid4()", "uuid: uuid1 uuid6 uuid7 getnode"),
    Rule("draws a different seed on each replica", "remove it: each call begins with a new seed", "torch: seed"),
    Rule("blocks every call of the ensemble", _LATER, "time: sleep"),
    Rule("sleeps or sets a timer in its own process", _LATER, "threading: Timer", can_run=False),
    Rule("uses a lock of its own process", "remove it if it guards attributes, since calls run one at a time; if "
         "callers hold it between calls, give them a concoord.Lock.remote()",
         "multiprocessing: Lock RLock", can_run=False),
    *(Rule("uses a synchronization primitive of its own process",
           f"keep a concoord_ray.threadingobject.D{name} instead, mark the method that waits @concoord.blocking, and "
           f"end it with 'return self.<attribute>.{waits}()', without await; or give callers a "
           f"concoord.{name}.remote(...)",
           f"threading: {name}; multiprocessing: {name}; queue: {name}", can_run=False)
      for names, waits in (("Semaphore BoundedSemaphore", "acquire"), ("Event Condition Barrier", "wait"),
                           ("Queue LifoQueue PriorityQueue", "get")) for name in names.split()),
    Rule("ends its actor", "write concoord.delete(handle) in the caller", "ray.actor: exit_actor", can_run=False),
    Rule("asks where it runs, which differs between replicas", "pass the value as an argument", """
        os: getpid getppid getuid getgid getlogin getcwd getenv environ uname cpu_count; socket: gethostname getfqdn;
        platform: node platform uname system machine release version python_version; getpass: getuser;
        threading: get_ident get_native_id current_thread"""),
    Rule("uses threads, processes or an event loop",
         "start work in the caller, or by concoord.call_later(seconds, self.method)", """
        threading: -Lock -RLock *; multiprocessing: *; concurrent.futures.thread: ThreadPoolExecutor;
        concurrent.futures.process: ProcessPoolExecutor;
        asyncio: all_tasks create_subprocess_exec create_subprocess_shell new_event_loop open_connection run
        run_coroutine_threadsafe start_server to_thread wrap_future;
        queue: SimpleQueue; signal: signal alarm setitimer"""),
    Rule("does input or output", "do it in the caller, and pass the result as an argument", """
        builtins: open input; os: -fspath -fsencode -fsdecode -strerror -urandom *; shutil: *; tempfile: *;
        os.path: abspath exists expanduser getmtime getsize isdir isfile realpath; subprocess: *; glob: glob iglob;
        pathlib.Path: cwd home is_dir is_file iterdir mkdir read_bytes read_text rglob rmdir write_bytes write_text;
        sqlite3: connect; urllib.request: urlopen urlretrieve;
        socket: socket create_connection create_server getaddrinfo gethostbyname; aiohttp: ClientSession; smtplib: SMTP;
        http.client: HTTPConnection HTTPSConnection; requests: get post put delete request Session;
        httpx: get post put delete request Client"""),
    Rule("calls Ray or the ensemble, and would do so on every replica", "do it in the caller", """
        ray: get put wait remote kill cancel get_actor get_runtime_context init shutdown nodes cluster_resources;
        ray.actor.ActorClass: remote;
        concoord_ray: get delete init inspect list_objects shutdown status"""),
    Rule("asks for an address, which differs between replicas", "number things by a counter of the object",
         "builtins: id", is_sure=False),
    _SETTINGS,
    _SEEDS,
)
_NUMPYS_CLOCK = Rule("reads the clock of its replica", "use numpy.datetime64(datetime.now())")
_REMOTE = Rule("calls Ray, and would do so on every replica", "do it in the caller", is_sure=False)
_SHARED = Rule("changes something outside of its object", "keep it in an attribute of the object", is_sure=False)
_ALIAS = Rule("lets an object share its attributes with a dict, which a snapshot would turn into two copies",
              "define __getattr__ and __setattr__, or use types.SimpleNamespace", is_sure=False)
# fmt: on


class _Ban(NamedTuple):
    #: None if the object is exempt.
    rule: Rule | None
    #: The object's name in messages.
    what: str
    #: It is kept alive, so that no other object gets its ``id``.
    banned: Any


def _bans() -> dict[int, _Ban]:
    """Return the objects that ``_RULES`` names, by their ``id``. Only modules that are imported are searched."""
    bans: dict[int, _Ban] = {}
    for rule in _RULES:
        for part in rule.names.split(";"):
            path, _, names = part.strip().partition(": ")
            module, _, class_name = path.rpartition(".")
            namespace = sys.modules.get(path) or getattr(sys.modules.get(module), "__dict__", {}).get(class_name)
            for listed in names.replace("*", " ".join(getattr(namespace, "__all__", ()))).split():
                name = listed.removeprefix("-")
                mro = namespace.__mro__ if isinstance(namespace, type) else None
                banned = find_definition(mro, name)[1] if mro else getattr(namespace, name, None)
                if banned is os.environ:
                    bans.setdefault(id(banned), _Ban(rule, "os.environ", banned))
                elif _does_something(banned):
                    what = f"{path}.{name}()".removeprefix("builtins.")
                    bans.setdefault(id(banned), _Ban(rule if name == listed else None, what, banned))
    return bans


def _does_something(value: Any) -> bool:
    """Return whether a value is a function, a method or a class, other than that of an exception."""
    is_error = isinstance(value, type) and issubclass(value, BaseException)
    return (callable(value) or isinstance(value, classmethod)) and not is_error


class Finding(NamedTuple):
    """One line of code that makes replicas differ, or may do so."""

    #: The method that contains this line, or reaches it through other functions, as "Class.method".
    method: str
    file: str
    line: int
    #: The offending code, such as ``os.getpid()``.
    what: str
    rule: Rule

    def __str__(self) -> str:
        instead = self.rule.instead[0].upper() + self.rule.instead[1:]
        return f"{self.method} {self.rule.why}: {self.what} at {self.file}:{self.line}. {instead}."


def findings(cls: type, methods: Mapping[str, int]) -> list[Finding]:
    """Return the nondeterministic lines in a class's constructor, methods and ``@when`` conditions.

    ``@readonly`` methods and methods that run in the caller's process are skipped.
    """
    scan = _ClassScan(cls)
    for name, flags in {"__new__": 0, "__init__": 0, **methods}.items():
        if flags & (MethodFlag.IN_CALLER | MethodFlag.READONLY):
            continue
        scan.method = f"{cls.__name__}.{name}"
        try:
            if flags & MethodFlag.GUARDED:
                scan.read(guard_of(getattr(cls, name)).function, cls)
            scan.read(find_definition(cls.__mro__, name)[1], cls)
        except Exception:  # Skip unusual code, and the bytecode of future versions of Python.
            logger.debug("%s could not be read", scan.method, exc_info=True)
    return list(scan.found.values())


class _ClassScan:
    """Collects the ``Finding``s of one class, from its methods and all the functions that they use."""

    def __init__(self, cls: type) -> None:
        self.bans = _bans()
        #: The method that is being read, as "Class.method".
        self.method = ""
        #: By file, line and code. A line that several methods reach is reported for the first of them.
        self.found: dict[tuple[str, int, str], Finding] = {}
        self._package = str(cls.__module__).partition(".")[0]
        self._seen: set[CodeType] = set()

    def read(self, member: Any, cls: type | None) -> None:
        """Check the user's functions in ``member``. ``cls`` is the class that ``member`` belongs to, if known."""
        for function in filter(self.is_users, functions_in(member)):
            code = function.__code__
            if code in self._seen or len(self._seen) >= _MOST_FUNCTIONS:
                continue
            self._seen.add(code)
            cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
            variables = {name: cell.cell_contents for name, cell in cells if cell != CellType()}
            if cls is not None and code.co_argcount and not isinstance(member, staticmethod):
                variables[code.co_varnames[0]] = cls if isinstance(member, classmethod) else _Self(cls, cls.__mro__)
            _FunctionScan(self, code, function.__globals__, variables).read()

    def is_users(self, function: FunctionType) -> bool:
        """Return whether a function is the user's code: in the checked class's package, or in no installed package."""
        if str(function.__globals__.get("__name__")).partition(".")[0] == self._package:
            return True
        file = function.__code__.co_filename
        return not (file.startswith(("<frozen", _OUR_FILES)) or is_installed(file))


class _Self(NamedTuple):
    """Stands for ``self``, ``super()`` or a new ``Path``. Their attributes are looked up in the classes of ``mro``."""

    cls: type
    mro: tuple[type, ...]


#: Stands for the result of ``decimal.getcontext()``. A method may read it, and only a change is reported.
_DECIMAL_CONTEXT = _Self(object, object.__mro__)


class _Instruction(NamedTuple):
    """One instruction of bytecode."""

    op: str
    argument: Any
    line: int
    offset: int


def _steps(code: CodeType) -> Iterator[_Instruction]:
    """Yield the instructions that matter here, in the form that all supported versions of Python have in common."""
    lines = dict(dis.findlinestarts(code))
    line = code.co_firstlineno
    for instruction in dis.get_instructions(code):
        line = lines.get(instruction.offset) or line
        op = instruction.opname.replace("_BORROW", "")
        if "FAST" in op and isinstance(instruction.argval, tuple):  # Two in one, such as STORE_FAST_LOAD_FAST.
            for half, name in zip(op.split("FAST")[:2], instruction.argval, strict=True):
                yield _Instruction(f"{half.lstrip('_')}FAST", name, line, instruction.offset)
        elif op == "LOAD_ATTR" and "NULL|self" in instruction.argrepr:
            yield _Instruction("LOAD_METHOD", instruction.argval, line, instruction.offset)
        elif op not in ("EXTENDED_ARG", "PRECALL", "PUSH_NULL"):
            yield _Instruction(op, instruction.argval, line, instruction.offset)


def _call_of(instructions: list[dis.Instruction], loaded_at: int) -> int | None:
    """Return the offset of the instruction that calls what was loaded at an offset; None if that is only named.

    This counts the values that lie above it on the stack, until an instruction takes it.
    """
    above = 0
    next_offset = loaded_at + 1
    for instruction in instructions:
        op = instruction.opname
        if instruction.offset < next_offset or op == "PRECALL":
            continue
        # Every jump is taken, so that only one branch of a conditional expression counts.
        is_jump = instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs
        if is_jump:
            next_offset = instruction.argval
        if op == "CALL":  # Python 3.11 reports a part of this effect for PRECALL.
            above -= instruction.argval + 1
        else:
            above += dis.stack_effect(instruction.opcode, instruction.arg, jump=is_jump)
        if op.startswith("CALL") and "INTRINSIC" not in op and above <= 0:
            # A call also takes a place for ``self``, except that of a function in Python 3.10.
            has_self = sys.version_info >= (3, 11) or op == "CALL_METHOD"
            return instruction.offset if above >= (-1 if has_self else 0) else None
        if above < 0:
            break
    return None


class _FunctionScan:
    """Checks the names in one function, such as ``helper``, ``os.path.exists`` and ``self._save``.

    A name is one instruction that loads a variable, and one more for each attribute. Its **value** is the object that
    it stands for now, or None if that is unknown. A function of the user's is read wherever it is named, as in
    ``key=rank``. A class and a banned function count only where they are called.
    """

    def __init__(self, scan: _ClassScan, code: CodeType, namespace: Mapping[str, Any], known: dict[str, Any]) -> None:
        self._scan = scan
        self._code = code
        self._globals = namespace
        #: The values of the local variables and of the closure's.
        self._variables = known
        #: The module of the last ``import`` statement.
        self._imported: ModuleType | None = None
        #: The values of the instructions so far. The two at the beginning stand for none.
        self._values: list[Any] = [None, None]
        self._instructions = list(dis.get_instructions(code))
        #: The values of the calls of ``Path`` and of ``decimal.getcontext``, by their offsets.
        self._results: dict[int, _Self] = {}

    def read(self) -> None:
        """Check the function, and then the functions nested in it."""
        steps = list(_steps(self._code))
        for step, following in zip(steps, [*steps[1:], steps[-1]], strict=True):
            value = self._value_of(step)
            if step.op.startswith("LOAD"):
                self._check_value(value, step, following)
            self._check_instruction(step, following)
            self._values.append(value)
        for inner in self._code.co_consts:
            if isinstance(inner, CodeType):
                outer = {name: self._variables.get(name) for name in inner.co_freevars}
                _FunctionScan(self._scan, inner, self._globals, outer).read()

    def _value_of(self, step: _Instruction) -> Any:
        name = step.argument
        if step.op in ("LOAD_GLOBAL", "LOAD_NAME"):
            return self._globals.get(name, getattr(builtins, name, None))
        if step.op.startswith(("LOAD_FAST", "LOAD_DEREF")):
            return self._variables.get(name)
        if step.op in _LOAD_ATTRIBUTE:
            return self._attribute(self._values[-1], name)
        if step.op == "LOAD_SUPER_ATTR":
            return self._attribute(self._super(), name)
        if step.op.startswith("CALL") and self._values[-1] is super:  # Before Python 3.12.
            return self._super()
        if step.offset in self._results:  # As in ``Path(name).read_text()``.
            return self._results[step.offset]
        if step.op == "IMPORT_NAME":
            self._imported = sys.modules.get(name)
            return sys.modules.get(name.partition(".")[0])
        if step.op == "IMPORT_FROM":
            return self._attribute(self._imported, name)
        if step.op in ("STORE_FAST", "STORE_DEREF"):
            self._variables[name] = self._values[-1]
        return None

    def _attribute(self, owner: Any, name: str) -> Any:
        if isinstance(owner, ModuleType):
            return getattr(owner, name, None) if owner.__name__ in _LAZY else vars(owner).get(name)
        if owner is None:
            return None
        if type(owner) is _Self:
            cls, mro = owner
        else:
            cls = owner if isinstance(owner, type) else type(owner)
            mro = cls.__mro__
        member = find_definition(mro, name)[1]
        self._scan.read(member, cls)
        # Of an instance's attributes only the methods are known. It may have replaced the other ones of its class.
        return member if owner is cls or type(member) is FunctionType else None

    def _super(self) -> _Self | None:
        instance = self._variables.get(self._code.co_varnames[0]) if self._code.co_argcount else None
        own_class = self._variables.get("__class__")
        if type(instance) is not _Self or own_class not in instance.mro:
            return None
        return _Self(instance.cls, instance.mro[instance.mro.index(own_class) + 1 :])

    def _check_value(self, value: Any, step: _Instruction, following: _Instruction) -> None:
        """Report a value that is banned, and read the code of one that is the user's."""
        if callable(value) and not isinstance(value, type):
            self._scan.read(value, None)
        call = self._call_of(step, following) if callable(value) or isinstance(value, classmethod) else None
        if call is None and value is not os.environ:
            return
        if call is not None and value is Path:
            self._results[call] = _Self(Path, Path.__mro__)
        if isinstance(value, type):
            for name in ("__new__", "__init__"):
                self._scan.read(find_definition(value.__mro__, name)[1], value)
        ban = self._scan.bans.get(id(value))
        if call is not None and ban and ban.what == "decimal.getcontext()":
            self._results[call] = _DECIMAL_CONTEXT
            return
        # A seed in any other function than a constructor is meant for that call, where it works.
        if ban and ban.rule and (ban.rule is not _SEEDS or self._code.co_name == "__init__"):
            self._note(step, ban.what, ban.rule)
        elif step.argument == "datetime64" and following.op == "LOAD_CONST" and following.argument in ("now", "today"):
            self._note(step, f"numpy.datetime64({following.argument!r})", _NUMPYS_CLOCK)

    def _call_of(self, step: _Instruction, following: _Instruction) -> int | None:
        # Python joins two loads into one instruction only if the first value is not called.
        if following.op in _LOAD_ATTRIBUTE or following.offset == step.offset:
            return None
        return _call_of(self._instructions, step.offset)

    def _check_instruction(self, step: _Instruction, following: _Instruction) -> None:
        """Report an instruction that breaks a rule whatever function it calls."""
        stored, owner = self._values[-2:]
        is_shared = owner is not None and type(owner) is not _Self
        is_update = step.op in ("COPY", "DUP_TOP") and following.op == "LOAD_ATTR"  # As in ``Shop.sold += 1``.
        if owner is _DECIMAL_CONTEXT and (is_update or step.op == "STORE_ATTR"):
            self._note(step, "decimal.getcontext()", _SETTINGS)
        elif step.op == "STORE_GLOBAL":
            self._note(step, f"global {step.argument}", _SHARED)
        elif step.op == "STORE_ATTR" and step.argument == "__dict__" and stored is not None:
            self._note(step, "__dict__ = ...", _ALIAS)
        elif step.op == "STORE_ATTR" and is_shared:
            self._note(step, f".{step.argument} = ...", _SHARED)
        elif is_update and is_shared:
            self._note(step, f".{following.argument} = ...", _SHARED)
        elif step.op in _LOAD_ATTRIBUTE and step.argument == "remote" and type(owner) is not _Self:
            is_called = step.op == "LOAD_METHOD" or type(owner).__name__ == "RemoteFunction"
            if is_called:
                self._note(step, ".remote()", _REMOTE)

    def _note(self, step: _Instruction, what: str, rule: Rule) -> None:
        finding = Finding(self._scan.method, self._code.co_filename, step.line, what, rule)
        self._scan.found.setdefault((finding.file, finding.line, what), finding)
