"""The package's ``atexit`` hook, and the order of its steps.

Python runs the newest hook first, and this one is registered by ``import concoord_ray``. So a program's own hooks run
before it, and can still use their objects. Other modules are loaded on first use, which is too late to register a hook.

A program's hook may also stop the cluster. So what saves state and ends nothing runs ``before_all_hooks`` too.
"""

import atexit
import contextlib
import logging  # noqa: F401  # Its hook closes the log handlers, so that has to be older than ours.
import threading
from collections.abc import Callable
from enum import Enum, auto


class ExitStep(Enum):
    """The steps in their order, which is that of ``ray.shutdown`` too."""

    #: This comes first, since time is short after SIGTERM.
    SAVE_STATE = auto()
    DROP_STORED_REFS = auto()
    #: This needs the sessions, to let go of objects without a name.
    DROP_TOKENS = auto()
    CLOSE_SESSIONS = auto()
    CLOSE_PROXIES = auto()
    SHUT_DOWN_RAY = auto()


#: Each module enters its step when it is imported.
at_exit: dict[ExitStep, Callable[[], None]] = {}


@atexit.register
def run_steps() -> None:
    """Run each step, even if an earlier one has raised or was interrupted."""
    with contextlib.ExitStack() as stack:
        for step in reversed(ExitStep):
            if step in at_exit:
                stack.callback(at_exit[step])


def before_all_hooks(step: Callable[[], None]) -> None:
    """Run ``step`` at exit, after the program's threads have ended and before any ``atexit`` hook, however new."""
    # ``threading`` has a list of its own, which runs earlier. A hook that is registered from there is the newest.
    with contextlib.suppress(RuntimeError):  # The interpreter is exiting already.
        threading._register_atexit(atexit.register, step)  # type: ignore[attr-defined]
