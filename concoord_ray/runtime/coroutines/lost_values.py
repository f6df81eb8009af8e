"""Drop unpicklable values that only the event loop holds, so that snapshots succeed. Their recipients get a TypeError.

The replicas' loop (``LOOP``) holds values in frames (picklable coroutines), futures, callbacks, context variables and
unstarted tasks. Most such values are consumed within one command, and need not be picklable. So they are checked only
after a snapshot has failed, by a sweep that all replicas run in the same slot (``groups.cache_sweep``). The sweep
visits each future separately, so a callback that holds only futures, such as a task's step, is not checked itself. Each
``_drop_`` function returns a description of the affected holder, or "" if it has dropped nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import partial
from types import CoroutineType
from typing import Any, NoReturn

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.coroutines import asyncio_private, contexts, frame_values
from concoord_ray.runtime.coroutines.frames import Frame, frame_for, users_frame
from concoord_ray.runtime.coroutines.iterators import FollowingIterator
from concoord_ray.runtime.coroutines.loop import LOOP, Callback
from concoord_ray.runtime.coroutines.pickles import reset_future
from concoord_ray.runtime.coroutines.tasks import Task

_Predicate = Callable[[Any], bool]


def drop_unpicklable(holder: Any, is_unpicklable: _Predicate) -> str:
    """Drop the unpicklable values of a frame, an iterator, a future or a callback.

    Return a description of ``holder``, or "" if it held no such value.
    """
    kind = type(holder)
    if kind is Frame:
        return holder.location if frame_values.unbind_unpicklable(holder, is_unpicklable) else ""
    if kind is Callback:
        return _drop_call(holder, is_unpicklable)
    if kind is FollowingIterator:  # A suspended ``for`` over a dict or set, which may have unpicklable items.
        return _drop_iterated(holder, is_unpicklable)
    if not issubclass(kind, asyncio_private.FUTURES) or holder.get_loop() is not LOOP:
        return ""
    if asyncio_private.base_of(kind).done(holder):  # An override may take the call for a read of the result.
        return _drop_outcome(holder, is_unpicklable)
    descriptions = [  # A pending future or task may hold values in each of these places.
        _drop_done_callbacks(holder, is_unpicklable),
        _drop_gathered(holder, is_unpicklable),
        _drop_arguments(holder, is_unpicklable),
        _drop_context(holder, is_unpicklable),
    ]
    return max(descriptions)  # Any non-empty description will do.


def _drop_iterated(iterator: FollowingIterator, is_unpicklable: _Predicate) -> str:
    """Drop the unpicklable container of a ``for`` loop, so that its next iteration raises."""
    if not is_unpicklable(iterator.contents):
        return ""
    name = "a suspended for loop"
    iterator.drop_contents(_error_text(f"an item of {name}"))
    return name


def _drop_call(callback: Callback, is_unpicklable: _Predicate) -> str:
    """Replace an unpicklable callback with one that raises, and fails the futures that it was probably meant to set."""
    is_lost = not _holds_only_futures(callback.function) and is_unpicklable((callback.function, callback.args))
    if not is_lost and not _is_context_lost(callback.context, is_unpicklable):
        return ""
    name = _name_of_callback(callback.function)
    given = getattr(callback.function, "__self__", None), *callback.args  # Their waiters would otherwise hang.
    futures = [value for value in given if isinstance(value, asyncio_private.FUTURES) and not isinstance(value, Task)]
    callback.context = None
    callback.function = _fail_futures
    callback.args = _error_text(f"an argument or a variable of {name}"), futures
    return name


def _is_context_lost(context: Context | None, is_unpicklable: _Predicate) -> bool:
    return context is not None and any(map(is_unpicklable, context.values()))


def _drop_outcome(future: Any, is_unpicklable: _Predicate) -> str:
    """Replace a future's unpicklable result or exception with a TypeError."""
    state = asyncio_private.state_of(future)
    has_failed = state.exception is not None
    value = state.exception if has_failed else state.result
    if not is_unpicklable(value):
        return ""
    name = _name_of_future(future)
    text = _error_text(f"the {'exception' if has_failed else 'result'} of {name} (a {type(value).__name__})")
    reset_future(future, state._replace(result=None, exception=TypeError(text)))
    if not has_failed:
        asyncio_private.attributes_of(future)["lost_result"] = text  # Makes a pending ``gather`` of it raise too.
    return name


def _drop_done_callbacks(future: Any, is_unpicklable: _Predicate) -> str:
    """Replace each done callback that is unpicklable, or has an unpicklable context, with one that raises."""
    state = asyncio_private.state_of(future)
    name = ""
    new_contexts = list(state.contexts)
    for index, callback in enumerate(state.callbacks):
        is_lost = not _holds_only_futures(callback) and is_unpicklable(callback)
        if is_lost or _is_context_lost(new_contexts[index], is_unpicklable):
            new_contexts[index] = None
            name = _name_of_callback(callback)
            state.callbacks[index] = partial(_fail, _error_text(f"an argument or a variable of {name}"))
    if name:
        reset_future(future, state._replace(contexts=new_contexts))
    return name


def _drop_gathered(future: Any, is_unpicklable: _Predicate) -> str:
    """Make a pending ``gather`` raise if the result of one of its children was dropped.

    It has already seen that child succeed, so it would otherwise return the TypeError as if that were the result.
    """
    name = ""
    for child in asyncio_private.children_of(future):
        name = _drop_outcome(child, is_unpicklable) or name
        if text := asyncio_private.attributes_of(child).get("lost_result"):
            future.set_result = partial(_set_error, future, text)
    return name


def _drop_arguments(task: Any, is_unpicklable: _Predicate) -> str:
    """Fail an unstarted task whose native coroutine is unpicklable. It has no frame, as its function has no await."""
    if not isinstance(task, Task) or type(task.coroutine) is not CoroutineType or not is_unpicklable(task.coroutine):
        return ""
    name = _name_of_future(task)
    _fail_at_start(task, _error_text(f"an argument of {name}"))
    return name


def _drop_context(task: Any, is_unpicklable: _Predicate) -> str:
    """Drop a task's unpicklable context variables, and make it raise rather than continue with their defaults."""
    if not isinstance(task, Task) or task.context is None:
        return ""
    items = contexts.items_of(task.context)
    lost = [variable for variable, value in items if is_unpicklable(value)]
    if not lost:
        return ""
    name = _name_of_future(task)
    text = _error_text(f"the context variable {lost[0].name!r} of {name}")
    task.context = contexts.context_with([(variable, value) for variable, value in items if variable not in lost])
    if task.frames and task.frames[0].position:  # The task has started, and is suspended.
        users_frame(task.frames).refusal = text  # The innermost await in user code will raise this as a TypeError.
    else:
        _fail_at_start(task, text)
    return name


def _fail_at_start(task: Task, text: str) -> None:
    if type(task.coroutine) is CoroutineType:
        task.coroutine.close()
    task.coroutine = frame_for(_fail_as_task(text))


def _holds_only_futures(function: Any) -> bool:
    """Return whether a callback is a task's step, or part of ``gather`` or the like. Its futures are swept instead."""
    return getattr(function, "__module__", None) in (asyncio.gather.__module__, Task.__module__)


def _name_of_future(future: Any) -> str:
    return f"the task {future.method}" if isinstance(future, Task) else "a future"


def _name_of_callback(function: Any) -> str:
    function = function.func if isinstance(function, partial) else function
    name = getattr(function, "__name__", type(function).__name__)
    code = getattr(function, "__code__", None)
    return f"the callback {name}" + ("" if code is None else f" at {code.co_filename}:{code.co_firstlineno}")


def _error_text(value: str) -> str:
    return (
        f"The event loop could not keep {value}, since that cannot be pickled. What the loop holds between two calls "
        f"is part of every snapshot. Use a list or other plain data instead."
    )


# Stand-ins for dropped values.


@stored("fail")
def _fail(text: str, *_: object) -> NoReturn:
    raise TypeError(text)


@stored("fail_futures")
def _fail_futures(text: str, futures: list[Any]) -> NoReturn:
    for future in futures:
        if not future.done():
            future.set_exception(TypeError(text))
    raise TypeError(text)


@stored("set_error")
def _set_error(future: Any, text: str, _result: object) -> None:
    future.set_exception(TypeError(text))


async def _fail_as_task(text: str) -> NoReturn:
    await asyncio.sleep(0)  # This gives it a frame. A mere coroutine would warn in each copy that is discarded.
    raise TypeError(text)
