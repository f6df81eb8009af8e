"""The denylist of what a replicated method must not do. Each rule has a reason, and advice on what to write instead."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from concoord_ray.runtime.class_members import find_definition


class Rule(NamedTuple):
    """A reason why some code is wrong, and what to write instead."""

    reason: str
    instead: str
    #: The names that break the rule, written as "module: name name; module.Class: name".
    names: str = ""
    #: Whether such code is certain to make replicas diverge. If False, the finding is only a warning.
    is_certain: bool = True
    #: Whether such code runs at all on a replica, so that ``determinism="warn"`` can be suggested.
    can_run: bool = True


_LATER = "await asyncio.sleep(seconds) in an async method, or use concoord.call_later(seconds, self.method)"
_IN_A_TASK = "do it in a function with @ray.remote, and write 'await task.remote(...)'"
_CALLS_RAY = "calls Ray or the ensemble, and would do so on every replica"

# fmt: off
SAME_CONSTANT = Rule("compares a string, a float or a tuple by identity, which a snapshot does not keep",
                "compare with ==, ask math.isnan for a NaN, or use object() or an enum", is_certain=False)
PROCESS_SETTING = Rule("changes a setting of its process, which later calls and snapshots do not keep",
                 "use a with block in each method that needs it, as in 'with decimal.localcontext()'", """
    decimal: getcontext setcontext; csv: register_dialect; locale: setlocale; numpy: seterr; pandas: set_option;
    torch: set_default_dtype set_default_device use_deterministic_algorithms""", is_certain=False)
GRAD_MODE = Rule("changes a setting of its process, which all objects share, and snapshots do not keep",
                 "write 'with torch.no_grad():' in each method that needs it", "torch: set_grad_enabled",
                 is_certain=False)
INPUT_OR_OUTPUT = Rule("does input or output", f"{_IN_A_TASK}; or do it in the caller", """
    builtins: open input; os: -fspath -fsencode -fsdecode -strerror -urandom *; shutil: *; tempfile: *;
    os.path: abspath exists expanduser getmtime getsize isdir isfile realpath; subprocess: *; glob: glob iglob;
    pathlib.Path: cwd home is_dir is_file iterdir mkdir read_bytes read_text rglob rmdir write_bytes write_text;
    sqlite3: connect; urllib.request: urlopen urlretrieve;
    socket: socket create_connection create_server getaddrinfo gethostbyname; aiohttp: ClientSession; smtplib: SMTP;
    http.client: HTTPConnection HTTPSConnection; requests: get post put delete request Session;
    httpx: get post put delete request Client""")
#: The scan completes this rule's advice, which depends on the method and its class.
BLOCKS_IN_RAY = Rule("blocks every call of the ensemble",
                     "'await ref', 'await asyncio.gather(*refs)' or 'await asyncio.wait(refs)'", "ray: get wait",
                     can_run=False)
#: ``*`` stands for all names in a module's ``__all__``. ``-fspath`` exempts ``fspath`` from a later ``*``.
#: If two rules have the same name, the first rule applies.
_RULES = (
    Rule("reads a clock of its own process", "use time.monotonic() or time.time()",
         "time: process_time process_time_ns thread_time thread_time_ns clock_gettime clock_gettime_ns"),
    Rule("creates an id that depends on its machine or process", "use uuid.uuid4()", "uuid: uuid6 uuid7 getnode"),
    Rule("draws a different seed on each replica", "remove it: each call begins with a new seed", "torch: seed"),
    Rule("blocks every call of the ensemble", _LATER, "time: sleep"),
    Rule("sleeps or sets a timer in its own process", _LATER, "threading: Timer", can_run=False),
    Rule("uses a lock of its own process", "remove it if it guards attributes, since calls run one at a time; if "
         "callers hold it between calls, give them a concoord.Lock.remote()",
         "multiprocessing: Lock RLock", can_run=False),
    *(Rule("uses a synchronization primitive of its own process",
           f"use asyncio.{name}, and await it in an async method. For a plain method, write 'from "
           f"concoord_ray.threadingobject import D{name}', keep one of those instead, mark the method that waits "
           f"@concoord.blocking, and end it with 'return self.<attribute>.{waits}()', without await. Or give callers a "
           f"concoord.{name}.remote(...)",
           f"threading: {name}; multiprocessing: {name}; queue: {name}", can_run=False)
      for names, waits in (("Semaphore BoundedSemaphore", "acquire"), ("Event Condition Barrier", "wait"),
                           ("Queue LifoQueue PriorityQueue", "get")) for name in names.split()),
    Rule("leaves a callback with its process, where no snapshot finds it",
         "clean up in a finally block, or keep weakref.ref(value, callback) in an attribute", "weakref: finalize"),
    Rule("ends its actor", "write concoord.delete(handle) in the caller", "ray.actor: exit_actor", can_run=False),
    Rule("asks where it runs, which differs between replicas", "pass the value as an argument", """
        os: getpid getppid getuid getgid getlogin getcwd getenv environ uname cpu_count; socket: gethostname getfqdn;
        platform: node platform uname system machine release version python_version; getpass: getuser;
        threading: get_ident get_native_id current_thread"""),
    Rule("uses threads, processes or an event loop", _IN_A_TASK, """
        threading: -Lock -RLock *; multiprocessing: *; concurrent.futures.thread: ThreadPoolExecutor;
        concurrent.futures.process: ProcessPoolExecutor;
        asyncio: all_tasks create_subprocess_exec create_subprocess_shell new_event_loop open_connection run
        run_coroutine_threadsafe start_server to_thread;
        queue: SimpleQueue; signal: signal alarm setitimer"""),
    INPUT_OR_OUTPUT,
    BLOCKS_IN_RAY,
    Rule("makes a task or an actor's class, which a replica cannot do", "write 'Worker = ray.remote(...)' outside of "
         "the class, or in the caller, and 'Worker.options(...).remote(...)' in the method", "ray: remote",
         can_run=False),
    Rule(_CALLS_RAY, f"for a replicated object, write concoord.get(name). For an actor, pass its handle in; or "
         f"{_IN_A_TASK}", "ray: get_actor"),
    Rule(_CALLS_RAY, f"for current_actor, write self, which becomes the object's handle in arguments and results. For "
         f"anything else, {_IN_A_TASK}", "ray: get_runtime_context"),
    Rule(_CALLS_RAY, _IN_A_TASK, """
        ray: put init shutdown nodes cluster_resources;
        concoord_ray: delete init inspect list_objects shutdown status"""),
    Rule("asks for an address, which differs between replicas", "number things by a counter of the object",
         "builtins: id", is_certain=False),
    Rule("reaches globals by their names, and replicas keep only those that the code itself names",
         "keep the values in a dict", "builtins: globals", is_certain=False),
    PROCESS_SETTING,
    GRAD_MODE,
)
NUMPYS_CLOCK = Rule("reads the clock of its replica", 'use numpy.datetime64(time.time_ns(), "ns")')
REMOTE_CALL = Rule("uses .remote on a method of its own", "call it directly, as in self.method(...). If it is async, "
                   "await that, or give it to asyncio.create_task", can_run=False)
SHARED_STATE = Rule("changes a value that all objects of its class share, and that is lost with the last of them",
                    "keep it in an attribute that __init__ creates or copies; for a cache, use functools.cache")
OUTSIDE_STATE = Rule("changes something outside of its object", "keep it in an attribute of the object",
                     is_certain=False)
SHARED_DICT = Rule("lets an object share its attributes with a dict, which are two copies in an argument or a result",
              "define __getattr__ and __setattr__, or use types.SimpleNamespace", is_certain=False)
# fmt: on


class DenylistEntry(NamedTuple):
    """A denylist entry: a function, class or other object that a rule names."""

    #: None if the object is exempt.
    rule: Rule | None
    #: The object's name in messages, such as "os.getpid()".
    code_text: str
    #: The object itself, referenced here so that no other object can reuse its ``id``.
    target: Any


def resolve_denylist() -> dict[int, DenylistEntry]:
    """Resolve the names in ``_RULES`` to objects, keyed by ``id``. Only modules already imported are searched."""
    denylist: dict[int, DenylistEntry] = {}
    for rule in _RULES:
        for group in rule.names.split(";"):
            path, _, names = group.strip().partition(": ")
            for entry in _resolve_names(path, names, rule):
                denylist.setdefault(id(entry.target), entry)
    return denylist


def _resolve_names(path: str, names: str, rule: Rule) -> Iterator[DenylistEntry]:
    """Yield denylist entries for a rule's ``names`` in a module or class, such as "pathlib.Path".

    The scan matches objects, so that an alias cannot hide a call. "*" is ``__all__``, and "-x" yields an entry without
    a rule, which exempts x because the first entry wins.
    """
    module, _, class_name = path.rpartition(".")  # ``path`` is never imported: if unloaded, it yields nothing.
    namespace = sys.modules.get(path) or getattr(sys.modules.get(module), "__dict__", {}).get(class_name)
    all_public = " ".join(getattr(namespace, "__all__", ()))
    for listed in names.replace("*", all_public).split():
        is_exempt = listed.startswith("-")
        name = listed.removeprefix("-")
        if isinstance(namespace, type):
            _, target = find_definition(namespace.__mro__, name)
        else:
            target = getattr(namespace, name, None)
        if target is os.environ:  # The only denylisted object that is not callable.
            yield DenylistEntry(rule, "os.environ", target)
        elif _is_listable(target):  # Skips missing names, constants and exception classes.
            yield DenylistEntry(None if is_exempt else rule, f"{path}.{name}()".removeprefix("builtins."), target)


def _is_listable(value: Any) -> bool:
    """Return whether a value is a function, a method, or a class that is not an exception."""
    is_error = isinstance(value, type) and issubclass(value, BaseException)
    return (callable(value) or isinstance(value, classmethod)) and not is_error
