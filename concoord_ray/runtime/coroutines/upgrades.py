"""Carry suspended tasks across an upgrade of their class: each task finishes with the code that it started with.

A task is a chain of *frames* (picklable coroutines), each with a ``Definition``: its function's code and globals. An
upgrade leaves each frame with its old function. That function gets private globals, with the old helpers and constants
but the new classes (``groups.class_replacement``). Only the frame refers to this code, so snapshots store it for as
long as the frame exists. A frame switches to the new function only if the two are equivalent. It then no longer counts
as running older code, and uses the new line numbers and Ray tasks.

A change of Python version cancels all tasks, because their frames of asyncio's functions cannot be resumed. Otherwise
only a task that has hung or crashed is cancelled, if it would continue with older code.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Callable, Iterable
from types import CodeType, FunctionType
from typing import Any

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.runtime.coroutines.frame_values import stopped_generators
from concoord_ray.runtime.coroutines.frames import Definition, Frame
from concoord_ray.runtime.coroutines.source import OLDER, AsyncSource, attached_source
from concoord_ray.runtime.coroutines.tasks import Task, Tasks

_PRIVATE_NAME = re.compile(r"\b__\w*[^\W_]\b")


class NewCode:
    """The async functions that an object has after an upgrade."""

    def __init__(
        self,
        functions: Iterable[FunctionType],
        behaviour_of_globals: Callable[[CodeType, dict[str, Any]], object],
        old_helper: Callable[[dict[str, Any], Any], Any],
    ) -> None:
        """Index the upgraded class's async functions by name, so that suspended frames can find their equivalents.

        ``behaviour_of_globals`` returns equal values for two functions that use equal helpers and constants.
        ``old_helper(globals, value)`` returns the old version of an edited function, and any other value unchanged.
        """
        self._behaviour_of_globals = behaviour_of_globals
        self._old_helper = old_helper
        self._by_name: dict[str, list[tuple[AsyncSource, Definition]]] = {}
        #: The result of ``_find_equal`` for each old definition. Thousands of frames may share one.
        self._equals: dict[Definition, Definition | None] = {}
        for function in functions:
            for code in nested_code(function.__code__):
                if (source := attached_source(code)) is not None:
                    definition = Definition.of(code, function.__globals__)
                    self._by_name.setdefault(source.name, []).append((source, definition))

    def adopt(self, tasks: Tasks) -> None:
        """Switch the frames whose code is unchanged to the new functions. All other frames retain their old code."""
        tasks.may_run_older_code = False  # While False, ``inspect`` need not search these tasks for old code.
        for task in tasks.pending.values():
            for frame in all_frames(task):
                if frame.definition not in self._equals:
                    self._equals[frame.definition] = self._find_equal(frame.definition)
                if (equal := self._equals[frame.definition]) is not None:
                    frame.definition = equal
                elif OLDER in frame.definition.namespace:  # The upgrade has replaced this function.
                    tasks.may_run_older_code = True
                    # In ``helper(await other())``, the frame has saved ``helper``, and must call its old version.
                    for key, value in frame.saved.items():
                        frame.saved[key] = self._old_helper(frame.definition.namespace, value)

    def _find_equal(self, old: Definition) -> Definition | None:
        """Return the new function that is equivalent to ``old``, or None if its code or its helpers have changed."""
        if old.is_installed or old.source is None:  # An upgrade does not replace imported code, such as asyncio's.
            return None
        candidates = self._by_name.get(old.source.name, [])
        # The class may have been renamed. So if no qualified name matches, try the same-named functions of any class.
        same_named = [
            (source, new)
            for source, new in candidates
            if (source.qualname, new.module) == (old.source.qualname, old.module)
        ]
        for source, new in same_named or candidates:
            if _meaning(source) != _meaning(old.source):  # This ignores layout, comments and annotations.
                continue
            behaviour = self._behaviour_of_globals(new.code, new.namespace)
            if behaviour == self._behaviour_of_globals(old.code, old.namespace):
                return new
        return None


@functools.lru_cache
def _meaning(source: AsyncSource) -> tuple[object, ...]:
    """Return a comparison key for a function that ignores layout, comments, docstring and annotations."""
    function = source.parse()
    body = function.body[1:] if ast.get_docstring(function) is not None else function.body
    parameters = [node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)]
    mangling = source.class_name if _PRIVATE_NAME.search(source.text) else ""
    return parameters, list(map(ast.dump, body)), source.free_variables, mangling


def all_frames(task: Task) -> list[Frame]:
    """Return the frames of a task, and those of the generators that it holds."""
    frames = task.frames
    return stopped_generators(frames) + frames


def runs_older_code(task: Task) -> bool:
    """Return whether a task is in a function that an upgrade has replaced."""
    return any(OLDER in frame.definition.namespace for frame in task.frames)


def stays_in_older_code(task: Task) -> bool:
    """Return whether an upgrade has replaced a task's own function, or a function in whose loop it is suspended.

    From any other function the task returns, and its next call gets the new code.
    """
    frames = [frame for frame in task.frames if not frame.definition.is_installed]
    older = (frame for frame in frames if OLDER in frame.definition.namespace)
    return any(frame is frames[0] or _is_in_loop(frame) for frame in older)


def _is_in_loop(frame: Frame) -> bool:
    source = frame.definition.source
    nodes = ast.walk(source.parse()) if source is not None and frame.position else ()
    loops = (node for node in nodes if isinstance(node, (ast.While, ast.For, ast.AsyncFor)))
    return any(loop.lineno <= frame.site.line <= (loop.end_lineno or 0) for loop in loops)


def cancel_for_other_python(tasks: Tasks) -> list[str]:
    """Cancel an object's tasks, which were suspended under another Python version. Return their awaits' locations."""
    locations = []
    for task in list(tasks.pending.values()):
        for frame in task.frames:
            frame.is_foreign = frame.definition.is_of_asyncio
        locations.append(task.location)
        task.interrupt(f"It was suspended in {task.location}, under another version of Python.")
    return locations


def with_dependants(cancelled: Iterable[Task]) -> set[Task]:
    """Return the tasks that were just cancelled, plus the tasks that they will cancel in their next steps."""
    return _closure(cancelled, Task.dependants)


def with_awaited(tasks: Iterable[Task]) -> set[Task]:
    """Return some tasks, plus the tasks that they await, directly or not."""
    return _closure(tasks, Task.awaited_tasks)


def _closure(tasks: Iterable[Task], next_to: Callable[[Task], Iterable[Task]]) -> set[Task]:
    found = set(tasks)
    todo = list(found)
    for task in todo:  # The loop appends to it.
        others = set(next_to(task)) - found
        found |= others
        todo += others
    return found
