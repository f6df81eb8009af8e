"""A program that uses everything, and prints what has changed in Python's modules for concurrency, and in its hooks.

With the address of a cluster as its argument it runs there, and otherwise in a local ensemble.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.process
import concurrent.futures.thread
import contextlib
import signal
import sys
import threading
from typing import Any

import ray

WATCHED = ("threading", "asyncio", "concurrent", "contextvars", "queue", "signal", "time")


def functions() -> dict[str, Any]:
    """Return the functions and classes of the watched modules, the attributes of those classes, and the hooks."""
    modules = {name: each for name, each in sys.modules.items() if name.partition(".")[0] in WATCHED}
    found = {
        f"{name}.{key}": value for name in modules for key, value in vars(modules[name]).items() if callable(value)
    }
    for name, cls in list(found.items()):
        if isinstance(cls, type):
            found |= {f"{name}.{key}": value for key, value in vars(cls).items() if hasattr(value, "__get__")}
    found |= {f"handler of {number}": signal.getsignal(number) for number in signal.valid_signals()}
    return found | {"excepthook": sys.excepthook, "unraisablehook": sys.unraisablehook, "trace": sys.gettrace()}


def use_everything(stack: contextlib.ExitStack, *, is_local: bool) -> None:
    import concoord_ray as concoord
    from tests.integration import either_release

    def new(cls: Any, *arguments: Any) -> Any:
        return cls.remote(*arguments)

    if is_local:
        stack.enter_context(concoord.testing.local())
    for call in (either_release.call_locks, either_release.call_signals_and_queues, either_release.call_values):
        call(new)
    either_release.call_own_class("an unpatched account", "default")
    concoord.delete("an unpatched accounts")
    with (grant := concoord.Lock.remote().holding(ttl=600)), concurrent.futures.ThreadPoolExecutor() as pool:
        (heartbeat := threading.Thread(target=grant.extend, args=(600,))).start()
        heartbeat.join(60)
        assert pool.submit(asyncio.run, grant.extend.aio(600)).result(60)


if __name__ == "__main__":
    if sys.argv[1:]:
        ray.init(sys.argv[1], log_to_driver=False)
    before = functions()
    with contextlib.ExitStack() as still_open:
        use_everything(still_open, is_local=not sys.argv[1:])
        after = functions()
    sys.stdout.write(f"changed: {sorted(name for name, value in before.items() if after[name] is not value)}\n")
