"""Ray's API inside a replicated method: ``cancel`` and ``kill`` work; other functions raise an error with advice.

``@replicated`` already rejects most uses, but it cannot see all of them, and any would connect the executor to Ray.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NoReturn

from concoord_ray.interpreter.cpython.stdlib_patches import Patch
from concoord_ray.protocol.commands import MethodFlag, any_has
from concoord_ray.runtime.accepted_calls import instead_of_blocking
from concoord_ray.runtime.context import current, sandboxed_call
from concoord_ray.runtime.pickling.interface.values import RAY_STAND_INS

#: The functions that block, each with what an async method writes instead.
_AWAITS = {
    "get": "'await ref' or 'await asyncio.gather(*refs)'",
    "wait": "'await asyncio.wait(refs, return_when=asyncio.FIRST_COMPLETED)'",
}
_REFUSALS = {
    "put": "cannot call ray.put. Pass the value itself, or the ref of a task that returns it",
    # Every other function of Ray calls this one first.
    "init": (
        "can call only Ray's tasks and actors. Use the rest of Ray in a task, and write 'await task.remote()'. "
        "Import a library's task, or the class of its actor, by its own name, at the top of your file. For a "
        "replicated object, write concoord.get(name) in place of ray.get_actor, and self in place of current_actor"
    ),
}


class _RayWrapper:
    """Replaces a function of Ray for replicated code. Other code gets the previous function, ``outer``."""

    def __init__(self, ray: Any, name: str, replacement: Callable[..., Any]) -> None:
        self._ray = ray
        self._name = name
        self._replacement = replacement
        self.outer = getattr(ray, name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return (self.outer if sandboxed_call() is None else self._replacement)(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._ray, self._name)


class _RayPatch:
    """Replaces a function of Ray with a ``_RayWrapper``.

    Meanwhile another thread may replace the function too, as ``local()`` and ``mock.patch`` do. That thread saves the
    wrapper, and restores it later. So no wrapper is used twice: it could end up wrapping itself.
    """

    def __init__(self, ray: Any, name: str, replacement: Callable[..., Any]) -> None:
        self._functions = vars(ray)
        self._name = name
        self._new_wrapper = partial(_RayWrapper, ray, name, replacement)
        self._wrapper = self._new_wrapper()

    def apply(self) -> None:
        wrapper = self._wrapper = self._new_wrapper()
        # This statement calls nothing, so no other thread can replace the function between the read and the write.
        wrapper.outer, self._functions[self._name] = self._functions[self._name], wrapper
        if type(wrapper.outer) is _RayWrapper:  # A mock has restored an old wrapper. Wrappers must not accumulate.
            wrapper.outer = wrapper.outer.outer

    def undo(self) -> None:
        if self._functions[self._name] is self._wrapper:
            self._functions[self._name] = self._wrapper.outer


def ray_patches(ray: Any) -> Iterator[Patch]:
    """Yield the patches for the module ``ray``."""
    for name, stand_in in RAY_STAND_INS.items():
        yield _RayPatch(ray, name, stand_in)
    for name in _AWAITS:
        yield _RayPatch(ray, name, partial(_refuse_to_block, name))
    for name, text in _REFUSALS.items():
        yield _RayPatch(ray, name, partial(_refuse, text))


def _refuse_to_block(name: str, /, *_: Any, **__: Any) -> NoReturn:
    call = current()
    info = call.effects.find_object(call.object_id)
    advice = instead_of_blocking(
        _AWAITS[name],
        is_constructor=bool(call.session) and not call.method,
        is_plain=info is not None and not any_has(info.methods, MethodFlag.ON_LOOP | MethodFlag.LIMITED),
    )
    _refuse(f"cannot block in ray.{name}. {advice}")


def _refuse(text: str, /, *_: Any, **__: Any) -> NoReturn:
    raise TypeError(f"A replicated method {text}.")
