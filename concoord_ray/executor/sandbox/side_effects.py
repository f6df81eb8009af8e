"""Refuse or warn of a method that uses a file, connects, or starts a program or a thread, as a library may do for it.

Every replica repeats such a side effect, and so does every replay. ``@replicated`` checks only the user's code, so an
audit hook (PEP 578) watches at run time. It misses native code that makes system calls directly.

An append, a connection or a program does harm when it is repeated. If the object ``is_strict``, the hook raises
NotDeterministic before that happens. Everything else gets a warning, which goes to the caller like anything that the
method prints (``protocol.printed_text``). So it shows once, and changes neither the state nor the result.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import cache, wraps
from pathlib import Path
from types import FrameType
from typing import Any

from concoord_ray.errors import NotDeterministic
from concoord_ray.executor.sandbox.lazy_initializers import may_run_once
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch
from concoord_ray.protocol.commands import MethodFlag, may_need_log
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import CallContext, sandboxed_call
from concoord_ray.runtime.coroutines.source import has_source
from concoord_ray.runtime.packages.installed import is_installed
from concoord_ray.runtime.read_only_effects import ReadEffects, ReadOnlyEffects

#: These packages write logs or scratch files, or start a program only to learn about the machine.
_HARMLESS = frozenset({"logging", "loguru", "structlog", "tempfile", "ctypes", "platform", "threadpoolctl", "uuid"})
#: These read source lines, the records of installed packages, or the system's tables. Each name is a prefix.
_HARMLESS_READERS = ("linecache", "importlib.metadata", "mimetypes", is_installed.__module__)
#: Devices, the kernel's files and time zones, as ``_safe_text`` writes their paths.
_SYSTEM_PATH = re.compile(r"^'/(dev/(?!shm/)|proc/|sys/|etc/localtime)|/zoneinfo/")
#: These start a pool whose work the method waits for, or a thread that only draws a progress bar.
_HARMLESS_THREADS = ("concurrent.", "multiprocessing.", "tqdm.")
_STARTS_THREAD = "starts a thread"
_UNKNOWN = "..."
_READS = "reads the file"
_APPENDS = "appends to the file"
_CONNECTS = "connects to"
_STARTS_PROGRAM = "starts the program"
#: These are never refused. A pool starts and connects to its workers, and joblib runs ``lscpu``. In a local ensemble, a
#: debugger, or a finalizer that uses the client, may run in the middle of a method.
_NEVER_REFUSED = ("concurrent.", "multiprocessing.", "joblib.", "bdb", "pydevd", "_pydevd", f"{PACKAGE}.client.")
#: The latest files and folders that ``tempfile`` has made for a method. Each replica has its own.
_scratch_paths: deque[str] = deque(maxlen=64)


def _safe_text(name: Any) -> str:
    """Return a path, command or address for a message, without running user code: only some replicas call this."""
    is_plain = type(name) in (str, bytes, tuple) or type(name).__module__.startswith("pathlib")
    if not is_plain:
        return _UNKNOWN
    return repr(os.fsdecode(name) if isinstance(name, (bytes, os.PathLike)) else name)


def _describe_open(path: Any, _mode: Any, flags: int) -> str:
    """Describe an ``open`` audit event for the warning, or return "" if the access is harmless."""
    is_open_already = type(path) is int  # A file descriptor.
    name = _safe_text(path)  # ``_UNKNOWN`` if converting the path would run user code.
    if is_open_already or _SYSTEM_PATH.search(name):
        return ""
    if flags & os.O_APPEND and not any(scratch in name for scratch in _scratch_paths):
        return f"{_APPENDS} {name}"
    if flags & (os.O_WRONLY | os.O_RDWR):
        return f"writes the file {name}"
    # Skip reads of source lines and package metadata. Do it first: ``_is_users_file`` reads files, and would recurse.
    if any(module.startswith(_HARMLESS_READERS) for module in _modules_of_call()):
        return ""
    return f"{_READS} {name}" if name == _UNKNOWN or _is_users_file(Path(os.fsdecode(path))) else ""


def _is_users_file(path: Path) -> bool:
    """Return whether a path is not a directory, and belongs neither to Python nor to an installed package."""
    try:
        path = path.absolute()
        return not (path.is_dir() or is_installed(str(path)) or any(map(_is_imported_package, path.parents)))
    except (OSError, ValueError):  # The method gets this error from its own ``open``.
        return True


def _is_imported_package(folder: Path) -> bool:
    """Return whether this process has imported a folder, as that of a package after ``pip install -e``."""
    return getattr(sys.modules.get(folder.name), "__file__", None) == str(folder / "__init__.py")


def _describe_database(database: Any) -> str:
    name = _safe_text(database)
    is_in_memory = name == "''" or ":memory:" in name or "mode=memory" in name
    if is_in_memory:
        return ""
    is_unshared = (
        "mode=ro" in name or is_installed(name.strip("'")) or any(scratch in name for scratch in _scratch_paths)
    )
    return f"{'opens' if is_unshared else _CONNECTS} the database {name}"


def _record_scratch(path: Any) -> str:
    if type(path) is str:
        _scratch_paths.append(path)
    return ""


def _describe_connection(_socket: Any, address: Any) -> str:
    return f"{_CONNECTS} {_safe_text(address)}"


def _describe_program(program: Any, *_: Any) -> str:
    return f"{_STARTS_PROGRAM} {_safe_text(program)}"


def _describe_thread(*_: Any) -> str:
    starter = next((module for module in _modules_of_call() if module not in (__name__, "threading")), "")
    return "" if starter.startswith(_HARMLESS_THREADS) else f"{_STARTS_THREAD} in {starter}"


#: By audit event: a function of the event's arguments that says what the method does, or "" if that is harmless.
_EVENTS: dict[str, Callable[..., str]] = {
    "open": _describe_open,
    "os.remove": lambda path, *_: f"deletes the file {_safe_text(path)}",
    "os.rename": lambda _, path, *__: f"writes the file {_safe_text(path)}",
    "sqlite3.connect": _describe_database,
    "socket.connect": _describe_connection,
    "socket.sendto": _describe_connection,
    "subprocess.Popen": _describe_program,
    "os.system": _describe_program,
    "os.exec": _describe_program,
    "os.posix_spawn": _describe_program,
    "_thread.start_new_thread": _describe_thread,
    "_thread.start_joinable_thread": _describe_thread,  # From Python 3.13 on.
    "os.fork": lambda: "starts a process",
    "tempfile.mkstemp": _record_scratch,
    "tempfile.mkdtemp": _record_scratch,
}


@cache
def watch_side_effects(machine: StateMachine | None = None) -> None:
    """Install the audit hook, once, for the life of this process. It warns only of the calls of a ``machine``."""
    warned: set[tuple[bytes, str, str]] = set()

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        # Python calls this for every ``id()`` too, so the other events must cost as little as possible.
        if event in _EVENTS and (call := sandboxed_call()) is not None:
            with contextlib.suppress(RecursionError):  # ``warned`` differs by replica, so this must not fail the call.
                action = _EVENTS[event](*arguments)  # "" for a harmless event.
                if action and _is_repeated(call) and not _is_harmless():
                    _refuse_if_strict(call, action)
                    if machine is not None:
                        _warn_once(machine, call, action, warned)

    sys.addaudithook(hook)
    if machine is not None and sys.version_info < (3, 12):  # These versions raise no audit event for a new thread.
        start = threading.Thread.start

        def start_audited(thread: threading.Thread) -> None:
            hook("_thread.start_new_thread", ())
            start(thread)

        threading.Thread.start = start_audited  # type: ignore[method-assign,assignment,unused-ignore]


def _is_repeated(call: CallContext) -> bool:
    """Return whether a call's side effects count. A read's do not, unless every replica runs each of its calls."""
    info = call.effects.find_object(call.object_id)
    flags = 0 if info is None else info.methods.get(call.method, 0)
    if flags & MethodFlag.READONLY:
        return may_need_log(flags) and type(call.effects) is not ReadEffects
    return info is not None and not isinstance(call.effects, ReadOnlyEffects)


def _is_harmless() -> bool:
    """Return whether a package such as ``logging`` has caused the event."""
    return any(module.partition(".")[0] in _HARMLESS for module in _modules_of_call())


def _refuse_if_strict(call: CallContext, action: str) -> None:
    """Raise NotDeterministic for an ``action`` that must not be repeated, if the object ``is_strict``."""
    if not (
        action.startswith((_APPENDS, _CONNECTS, _STARTS_PROGRAM)) and call.effects.sandboxing(call.object_id).is_strict
    ):
        return
    # Replicas differ in whether they have run such a program already, so only some of them would raise.
    if action.startswith(_STARTS_PROGRAM) and any(map(may_run_once, _frames_of_call())):
        return
    if not any(module.startswith(_NEVER_REFUSED) for module in _modules_of_call()):
        raise NotDeterministic(
            f"{MARKER.position().method} {action}{_users_line()}. That was refused, since it would happen on every "
            f"replica, and again whenever a replica replays the call. Do it in a Ray task, or in the caller. If it is "
            f'harmless, decorate the class with @concoord.replicated(determinism="warn"), and upgrade existing objects.'
        )


def _warn_once(machine: StateMachine, call: CallContext, action: str, warned: set[tuple[bytes, str, str]]) -> None:
    """Add a warning about ``action`` to the call's output, once per (class, method, advice), tracked in ``warned``."""
    record = machine.objects[call.object_id]
    method = MARKER.position().method  # The running user code, which may be a timer or a constructor.
    advice = "Do it in a Ray task, or in the caller"
    if action.startswith(_READS):
        advice = "If the file is gone by then, the object is quarantined. Read it in the caller, and pass the data"
    elif action.startswith(_STARTS_THREAD):
        advice = (
            "If the thread changes the object, the replicas differ. In a subclass, override the method that starts "
            "the thread, and do its work in that method or with concoord.call_later"
        )
    if (record.code.id, method, advice) in warned:
        return
    warned.add((record.code.id, method, advice))
    text = (
        f"Warning: {method} {action}{_users_line()}. That happens on every replica, and again whenever a replica "
        f"replays the call. {advice}.\n"
    )
    call.effects.capture_output(call, text.encode(errors="backslashreplace"), is_stderr=True, kind=TextKind.WARNING)


def _users_line() -> str:
    """Return " at file:line" for the innermost line of the user's code, or "" if there is none."""
    frames = (frame for frame in _frames_of_call() if has_source(frame.f_code))
    return next((f" at {frame.f_code.co_filename}:{frame.f_lineno}" for frame in frames), "")


def _modules_of_call() -> Iterator[str]:
    return (str(frame.f_globals.get("__name__")) for frame in _frames_of_call())


def _frames_of_call() -> Iterator[FrameType]:
    """Yield the frames of the executing call, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not CallContext.run.__code__:
        yield frame
        frame = frame.f_back


def torch_save_patches(torch: Any) -> Iterator[Patch]:
    """Yield a patch that makes ``torch.save`` raise the ``open`` audit event, which its C++ file writer bypasses."""
    writer = getattr(torch._C, "PyTorchFileWriter", None)
    if writer is None:
        return
    real = writer.__init__

    @wraps(real)
    def announced(self: Any, target: Any, /, *args: Any, **kwargs: Any) -> None:
        if type(target) is str:  # Otherwise it is a buffer, or a file whose ``open`` was audited already.
            sys.audit("open", target, "wb", os.O_WRONLY)
        real(self, target, *args, **kwargs)

    yield Assignment(writer, "__init__", announced)
