"""Decide which tasks go on after an upgrade.

An upgrade leaves each frame with its old code. A frame whose function is unchanged then moves to the new one, and so
to the new globals and line numbers. A task with any other frame is cancelled. It runs its old code until it has ended,
so its ``finally`` blocks run, and its ``async with`` statements release their locks.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterable
from types import FunctionType

from concoord_ray.coroutines.frames import Definition, Frame
from concoord_ray.coroutines.kept_values import stopped_generators
from concoord_ray.coroutines.source import AsyncSource, attached_source
from concoord_ray.coroutines.tasks import Tasks
from concoord_ray.runtime.class_members import nested_code

_PRIVATE_NAME = re.compile(r"\b__\w*[^\W_]\b")


class NewCode:
    """The async functions that a group has after an upgrade."""

    def __init__(self, functions: Iterable[FunctionType]) -> None:
        self._by_name: dict[str, list[tuple[AsyncSource, Definition]]] = {}
        for function in functions:
            for code in nested_code(function.__code__):
                if (source := attached_source(code)) is not None:
                    definition = Definition.of(code, function.__globals__)
                    self._by_name.setdefault(source.name, []).append((source, definition))

    def carry_over(self, tasks: Tasks, *, is_other_python: bool) -> list[str]:
        """Move an object's tasks to the new code, or cancel them. Return the await of each that is cancelled."""
        cancelled = []
        for task in list(tasks.pending.values()):
            frames = stopped_generators(task.frames) + task.frames
            changed = [frame for frame in frames if not self._move(frame)]
            if is_other_python:
                for frame in task.frames:
                    frame.is_foreign = frame.definition.is_of_asyncio
                cancelled.append(task.place)
                task.interrupt(f"It was suspended in {task.place}, under another version of Python.")
            elif changed:
                cancelled.append(changed[-1].place)
                task.cancel(f"It was suspended in {changed[-1].place}, and an upgrade has changed that function.")
        return cancelled

    def _move(self, frame: Frame) -> bool:
        """Give a frame the new definition of its function. Return False if that is edited or gone."""
        old = frame.definition
        if old.is_installed or old.source is None:
            return True
        candidates = self._by_name.get(old.source.name, [])
        # The new class may have another name. So without a namesake, a function of any class will do.
        namesakes = [
            (source, new)
            for source, new in candidates
            if (source.qualname, new.module) == (old.source.qualname, old.module)
        ]
        for source, definition in namesakes or candidates:
            if _meaning(source) == _meaning(old.source):
                frame.definition = definition
                return True
        # The old code gets the new globals if they have all that it needs, or ``finally: running -= 1`` would be lost.
        needed = old.namespace.keys() & {name for code in nested_code(old.code) for name in code.co_names}
        for _, definition in namesakes or candidates:
            if definition.module == old.module and needed <= definition.namespace.keys():
                frame.definition = Definition.of(old.code, definition.namespace)
                break
        return False


@functools.lru_cache
def _meaning(source: AsyncSource) -> tuple[object, ...]:
    """Return what is equal for two functions that differ only in layout, comments, docstring and annotations."""
    function = source.parse()
    body = function.body[1:] if ast.get_docstring(function) is not None else function.body
    parameters = [node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)]
    mangling = source.class_name if _PRIVATE_NAME.search(source.text) else ""
    return parameters, list(map(ast.dump, body)), source.free_variables, mangling
