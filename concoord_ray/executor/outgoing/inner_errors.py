"""Prevent the error of a method's nested call from being mistaken for an error of the outer call.

Say that ``deposit`` adds to a balance, and then awaits an audit object that was deleted. If its caller got that
NoSuchObject, it would refund coins that have arrived. So a **denial**, an error which means that a call had no effect,
is marked as **inner** where a method receives it: from a call, a block, a lookup or a task. If it escapes from the
method, it becomes OutcomeUnknown.

Errors that the user raises are unmarked, and propagate unchanged. So does the error of a constructor, which is rolled
back with its calls.
"""

from __future__ import annotations

from concoord_ray import errors
from concoord_ray.errors import GrantLost, OutcomeUnknown
from concoord_ray.runtime.exception_groups import GROUP, is_group
from concoord_ray.runtime.pickling.interface.values import unwrapped

_DENIALS = (
    errors.CallCancelled,
    errors.CallTimeout,
    errors.FrameTooLarge,
    errors.IdempotencyError,
    errors.NoSuchObject,
    errors.Overloaded,
    errors.Quarantined,
    errors.QuorumLost,
    errors.ResultTooLarge,  # It would imply that the outer method has completed.
    errors.SessionExpired,
)


def mark_denials(error: BaseException) -> BaseException:
    """Return the error of a ref, marked as inner if it is a denial. An exception group is marked recursively."""
    raised = unwrapped(error)
    if is_group(raised):
        for member in GROUP.exceptions.__get__(raised):
            mark_denials(member)
    elif issubclass(type(raised), _DENIALS):  # Not isinstance: that would run code of a user's class.
        errors.inner(raised)
    return error


def for_caller(error: BaseException, method: str) -> BaseException:
    """Return the error for the caller if ``error`` escapes from ``method``: an inner denial becomes OutcomeUnknown."""
    raised = unwrapped(error)  # Look inside a RayTaskError. The descriptors below bypass a user's overrides.
    reported: BaseException
    if is_group(raised):  # An ExceptionGroup.
        members = GROUP.exceptions.__get__(raised)
        replaced = [for_caller(member, method) for member in members]
        if all(new is old for new, old in zip(replaced, members, strict=True)):
            return error
        reported = GROUP(GROUP.message.__get__(raised), replaced)
    elif issubclass(type(raised), tuple(errors.LOST_BY.values())):  # A lost lock's error also has its cause's class.
        reported = GrantLost(*raised.args)  # Drop that class (NoSuchObject, say), or it could mean "had no effect".
        reported.__cause__ = error
    elif "is_inner" in vars(BaseException)["__dict__"].__get__(raised):
        reported = OutcomeUnknown(
            f"The call of {method} has begun, and what it did remains in effect. The method did not catch the "
            f"{type(raised).__name__} of one of its steps, which is this error's cause. Check the object before a "
            f"retry. A repeat with the same idempotency key gets this error again."
        )
        reported.__cause__ = error
    else:
        return error
    # Copy the traceback to the new error. Replicas compare the error's text after the last frame, and the cause cannot
    # supply the frames, because snapshots drop them.
    return reported.with_traceback(vars(BaseException)["__traceback__"].__get__(error))
