"""End a role, and its process, at the first error in any of its steps or tasks."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from typing import Any, NoReturn

from concoord_ray.paxos.messages import Member

logger = logging.getLogger(__name__)

#: The exit status of a role that stopped itself.
EXIT_BROKEN = 70


class FailStop:
    """Ends a role when a step or task of it fails. Not thread-safe.

    A role fails as a whole: an exception in any of its steps or tasks ends it (Schlichting and Schneider, *Fail-Stop
    Processors*, 1983). A core whose step failed half-way is in an undefined state, and must not be stepped again; a
    task that failed unnoticed would be awaited forever. An event loop would only log such exceptions. So whatever a
    loop calls (for a connection, a timer, a finished thread) runs through ``step``, and every task is given to
    ``watch``.
    """

    def __init__(self, failed: Callable[[BaseException], None]) -> None:
        """The function ``failed`` ends the role. It may be called more than once, until the role has ended."""
        self.fail = failed
        #: Whether a step has failed half-way, so that no further step may run.
        self.is_poisoned = False

    def step(self, step: Callable[..., object], *arguments: Any) -> None:
        """Run a step of the role, unless an earlier one has failed."""
        if self.is_poisoned:
            return
        try:
            step(*arguments)
        except Exception as error:
            self.step_failed(error)

    def step_failed(self, error: Exception) -> None:
        """End the role because a step has raised."""
        self.is_poisoned = True
        self.fail(error)

    def watch(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """End the role if this task fails. Return the task."""
        task.add_done_callback(self._check_task)
        return task

    def _check_task(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)


def exit_broken(member: Member, error: BaseException) -> NoReturn:
    """Exit the process of a role that must not continue. Ray restarts it."""
    logger.critical("%s stops: %s", member, error, exc_info=error)
    logging.shutdown()
    os._exit(EXIT_BROKEN)
