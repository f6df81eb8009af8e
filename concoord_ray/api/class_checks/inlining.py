"""Inline a function's helpers into its operations, to recognize a pattern that is split over functions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import FunctionType
from typing import NamedTuple

from concoord_ray.api.class_checks.references import AbstractFrame, Callee, Resolver
from concoord_ray.interpreter.cpython.data_flow import BARE_CALL, CALL, CALLS, Action, Operation, Root, Value

#: Helpers are followed this many calls deep.
_DEPTH = 3


class Inlined(NamedTuple):
    """An operation of a function or of one of its helpers."""

    function: FunctionType
    #: The operation in the terms of ``function``, and in those of the outermost function.
    original: Operation
    operation: Operation


def inline_helpers(
    frame: AbstractFrame, resolver: Resolver, is_helper: Callable[[FunctionType], bool], *callers: FunctionType
) -> list[Inlined]:
    """Return the operations of a frame and of its helpers. A helper's result shows what it has looked up."""
    found = [Inlined(frame.function, operation, operation) for operation in frame.operations]
    lookups: list[tuple[Value, Value]] = []
    callers = (*callers, frame.function)
    for call in frame.operations if len(callers) <= _DEPTH else ():
        called = resolver.called_frame(call, frame) if call.action is Action.CALL else None
        if called is None or called.function in callers or not is_helper(called.function):
            continue
        callee = resolver.resolve(call.target, frame)
        assert type(callee) is Callee
        in_caller = partial(_with_arguments, _arguments_of(call, callee))
        for each in inline_helpers(called, resolver, is_helper, *callers):
            is_certain = call.is_certain and each.operation.is_certain
            operation = _rewritten(each.operation, in_caller)._replace(detour=0, is_certain=is_certain)
            if operation.action is not Action.RETURN:
                found.append(each._replace(operation=operation))
            elif _is_lookup(operation.target):
                lookups.append((call.target.then(CALL if call.arguments else BARE_CALL), operation.target))
    return [each._replace(operation=_rewritten(each.operation, partial(_with_lookups, lookups))) for each in found]


def _arguments_of(call: Operation, callee: Callee) -> dict[str, Value]:
    """Return the caller's expression for each parameter that a call passes."""
    keywords = call.keywords or ()
    n_positional = len(call.arguments) - len(keywords)
    positional = (*(call.target.parent for _ in callee.bound), *call.arguments[:n_positional])
    code = callee.function.__code__
    given = dict(zip(code.co_varnames[: code.co_argcount], positional, strict=False))
    return given | dict(zip(keywords, call.arguments[n_positional:], strict=True))


def _rewritten(operation: Operation, rewrite: Callable[[Value], Value]) -> Operation:
    def each_of(values: tuple[Value, ...]) -> Iterator[Value]:
        for value in values:
            yield value._replace(origin=tuple(each_of(value.operands))) if value.operands else rewrite(value)

    target, *arguments = each_of((operation.target, *operation.arguments))
    return operation._replace(target=target, arguments=tuple(arguments))


def _with_arguments(arguments: Mapping[str, Value], value: Value) -> Value:
    if value.root is not Root.ARGUMENT:
        return value
    # A default outlives the call, as a closure's variable does, and is none of the caller's parameters.
    given = arguments.get(value.origin, Value(Root.CLOSURE, value.origin))
    return given._replace(steps=given.steps + value.steps)


def _with_lookups(lookups: list[tuple[Value, Value]], value: Value) -> Value:
    """Return ``value`` as computed from what a helper has looked up, if it begins with that helper's result."""
    for result, _ in lookups:
        if value._replace(steps=value.steps[: len(result.steps)]) == result:
            sources = tuple(source for each, source in lookups if each == result)
            return Value(Root.COMPUTED, sources, value.steps[len(result.steps) :])
    return value


def _is_lookup(value: Value) -> bool:
    """Return whether a value is a variable or a part of one, and not the result of some other call."""
    if value.operands:
        return any(map(_is_lookup, value.operands))
    called = (name for name, step in zip(("", *value.steps), value.steps, strict=False) if step in CALLS)
    return value.root in (Root.GLOBAL, Root.ARGUMENT) and all(name == "get" for name in called)
