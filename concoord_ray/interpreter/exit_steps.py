"""The package's ``atexit`` hook, and the order of its steps.

Python runs the newest hook first, and ``import concoord_ray`` registers this hook. So the program's hooks run before
it, and can still use their objects. Other modules are loaded on first use, which is too late to register a hook.

A program's hook may also stop the cluster. So a step that only saves state also runs ``before_all_hooks``.
"""

import atexit
import contextlib
import logging  # noqa: F401  # Its hook closes the log handlers, so it must be registered before ours.
import threading
from collections.abc import Callable
from enum import Enum, auto


class ExitStep(Enum):
    """The steps in execution order. ``ray.shutdown`` uses the same order."""

    #: This comes first, since time is short after SIGTERM.
    SAVE_STATE = auto()
    DROP_STORED_REFS = auto()
    #: This needs open sessions, to drop the references to unnamed objects.
    DROP_TOKENS = auto()
    CLOSE_SESSIONS = auto()
    CLOSE_PROXIES = auto()
    SHUT_DOWN_RAY = auto()


#: Each module registers its step when it is imported.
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
    # ``threading`` has a separate exit list, which runs earlier. A hook that is registered from there is the newest.
    with contextlib.suppress(RuntimeError):  # The interpreter is exiting already.
        threading._register_atexit(atexit.register, step)  # type: ignore[attr-defined]
