"""Decode the batches and commands of the log. Callers only encode, so a separate module spares them the decoders."""

from __future__ import annotations

from typing import Union, get_args

import msgspec
from msgspec.structs import astuple, replace

from concoord_ray.paxos.messages import is_stop_sign
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import LARGE_BYTES, Call, Command, Entry


class _Outline(Batch, frozen=True):
    """A batch whose entries stay encoded."""

    entries: msgspec.Raw  # type: ignore[assignment]


# Zero-copy decoding: msgspec copies a ``bytes`` field, but not a ``memoryview`` field. So large values are decoded into
# these subclasses, and then converted to the ordinary classes.


class _EntryView(Entry, frozen=True):
    command: memoryview  # type: ignore[assignment]


class _BatchView(Batch, frozen=True):
    entries: tuple[_EntryView, ...]


class _CallView(Call, frozen=True, tag=Call.__struct_config__.tag):
    args: memoryview  # type: ignore[assignment]


decode_command = msgspec.msgpack.Decoder(Command).decode
_decode_batch = msgspec.msgpack.Decoder(Batch).decode
_decode_outline = msgspec.msgpack.Decoder(_Outline).decode
_decode_batch_view = msgspec.msgpack.Decoder(_BatchView).decode
_decode_command_view = msgspec.msgpack.Decoder(
    Union[tuple(_CallView if kind is Call else kind for kind in get_args(Command))]
).decode


def decode_batch(value: bytes) -> Batch:
    """Decode a slot's value. A stop-sign becomes an empty batch whose ``stop_sign`` is ``value``.

    A command above ``LARGE_BYTES`` is not copied: it is a read-only memoryview of ``value``.
    """
    if is_stop_sign(value):
        return _wrap_stop_sign(value)
    return _decode_batch(value) if len(value) <= LARGE_BYTES else _decode_large_batch(value)


def decode_outline(value: bytes) -> Batch:
    """Decode a slot's value, but leave its entries encoded."""
    return _wrap_stop_sign(value) if is_stop_sign(value) else _decode_outline(value)


def _wrap_stop_sign(value: bytes) -> Batch:
    return Batch(stamp_ns=0, wall_ns=0, entries=(), stop_sign=value)


def _decode_large_batch(value: bytes) -> Batch:
    batch = Batch(*astuple(_decode_batch_view(value)))
    entries = []
    for view in batch.entries:
        command = view.command if len(view.command) > LARGE_BYTES else bytes(view.command)
        entries.append(replace(Entry(*astuple(view)), command=command))
    return replace(batch, entries=tuple(entries))


def decode_large_command(encoded: bytes) -> Command:
    """Decode a command. The ``args`` of a ``Call`` are a read-only memoryview, which must be copied to be stored."""
    command: Command = _decode_command_view(encoded)
    return Call(*astuple(command)) if type(command) is _CallView else command


def command_of(entry: Entry) -> Command | None:
    """Decode an entry's command as the state machine does. Return None if the command is malformed."""
    decode = decode_command if len(entry.command) <= LARGE_BYTES else decode_large_command
    try:
        return decode(entry.command)
    except (ValueError, RecursionError):  # ValueError: also msgspec's errors and broken UTF-8.
        return None
