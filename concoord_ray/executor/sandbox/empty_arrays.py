"""Make ``numpy.empty`` and its relatives in NumPy and PyTorch return zeros.

They would return uninitialized memory, which differs between replicas. Zeros are an equally valid result, so all
callers get them, and not only replicated code.
"""

from __future__ import annotations

import ctypes
import inspect
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from types import BuiltinFunctionType
from typing import Any

from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch, Redirect


def _is_uninitialized(array: Any) -> bool:
    """Return whether NumPy has left a new array uninitialized. It fills an array of objects with None."""
    return isinstance(array, sys.modules["numpy"].ndarray) and not array.dtype.hasobject


def _numpy_empty(real: Any, /, *args: Any, **kwargs: Any) -> Any:
    array = real(*args, **kwargs)
    # ``zeros`` writes nothing, so a large buffer still takes no memory until it is used.
    return sys.modules["numpy"].zeros(*args, **kwargs) if _is_uninitialized(array) else array


def _numpy_empty_like(real: Any, /, *args: Any, **kwargs: Any) -> Any:
    array = real(*args, **kwargs)
    if _is_uninitialized(array):
        address, _is_readonly = array.__array_interface__["data"]
        ctypes.memset(address, 0, array.nbytes)  # A new array has no gaps, whatever the order of its axes is.
    return array


def _torch_empty(real: Any, /, *args: Any, **kwargs: Any) -> Any:
    array = real(*args, **kwargs)
    is_new_memory = type(array) is sys.modules["torch"].Tensor and kwargs.get("out") is None
    if is_new_memory and not array.is_quantized:
        array.detach().zero_()
    return array


def _torch_method(real: Any) -> Callable[..., Any]:
    return wraps(real)(lambda *args, **kwargs: _torch_empty(real, *args, **kwargs))


def _redirects(module: Any, replacements: dict[str, Callable[..., Any]]) -> Iterator[Patch]:
    for name, replacement in replacements.items():
        function = inspect.unwrap(getattr(module, name, replacement))
        if type(function) is BuiltinFunctionType:  # Otherwise this version lacks it, or a test has mocked it.
            yield Redirect(function, replacement)


def numpy_empty_patches(numpy: Any) -> Iterator[Patch]:
    """Yield the patches of NumPy, given its module."""
    return _redirects(numpy, {"empty": _numpy_empty, "empty_like": _numpy_empty_like})


def torch_empty_patches(torch: Any) -> Iterator[Patch]:
    """Yield the patches of PyTorch, given its module."""
    yield from _redirects(
        torch, dict.fromkeys(("empty", "empty_like", "empty_permuted", "empty_strided"), _torch_empty)
    )
    for name in ("new_empty", "new_empty_strided"):
        yield Assignment(torch.Tensor, name, _torch_method(getattr(torch.Tensor, name)))
