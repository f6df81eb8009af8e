"""A command's reply, as the reply cache holds it. ``tables.answers`` encodes one from a result or an exception."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from concoord_ray.errors import ConcoordError
from concoord_ray.protocol.commands import PLAIN, Outcome, Refusal, encode_message, encode_plain
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.primitives import Primitive


@stored("RevocableGrant")
class RevocableGrant(NamedTuple):
    """The record of a grant. It is retained while a cancellation can still call ``primitive._undo_grant(detail)``."""

    primitive: Primitive
    detail: Any


class Answer(NamedTuple):
    """The reply to a call, without its session and seq."""

    outcome: Outcome
    payload: bytes
    #: The grants that a cancellation would undo, in the order in which they were granted.
    grants: tuple[RevocableGrant, ...] = ()
    #: The call's entry of ``SlotOutbox.attachments``, which is opaque to the core. It is not in snapshots.
    output: bytes = b""


#: Builds an ``Answer`` from a tuple of all its fields, in half the time that the constructor takes.
new_answer: Callable[[tuple[Outcome, bytes, tuple[RevocableGrant, ...], bytes]], Answer] = partial(
    tuple.__new__, Answer
)


def refuse(error: ConcoordError, *, was_idle: bool = False, has_pieces: bool = False) -> Answer:
    """Return the reply to a command that the ensemble itself refuses, as opposed to an error of the user's method."""
    return Answer(Outcome.REFUSED, encode_message(Refusal(type(error).__name__, str(error), was_idle, has_pieces)))


def plain_result(result: int | None) -> Answer:
    """Return a reply whose result needs no pickling."""
    return Answer(PLAIN, encode_plain(result))
