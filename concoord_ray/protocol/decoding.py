"""Decode the batches and commands of the log. Callers only encode them, and so save the time to build the decoders."""

from __future__ import annotations

from typing import Union, get_args

import msgspec
from msgspec.structs import astuple, replace

from concoord_ray.paxos.messages import is_stop_sign
from concoord_ray.protocol.commands import LARGE_BYTES, Batch, Call, Command, Entry


class _Outline(Batch, frozen=True):
    """A batch whose entries stay encoded."""

    entries: msgspec.Raw  # type: ignore[assignment]


_decode_batch = msgspec.msgpack.Decoder(Batch).decode
_decode_outline = msgspec.msgpack.Decoder(_Outline).decode
decode_command = msgspec.msgpack.Decoder(Command).decode


def decode_batch(value: bytes) -> Batch:
    """Decode a slot's value. A stop-sign becomes an empty batch whose ``stop_sign`` is ``value``.

    A command above ``LARGE_BYTES`` is not copied: it is a read-only memoryview of ``value``.
    """
    if is_stop_sign(value):
        return Batch(0, 0, (), value)
    return _decode_batch(value) if len(value) <= LARGE_BYTES else _decode_large_batch(value)


class _EntryView(Entry, frozen=True):
    command: memoryview  # type: ignore[assignment]


class _BatchView(Batch, frozen=True):
    entries: tuple[_EntryView, ...]


class _CallView(Call, frozen=True, tag=Call.__struct_config__.tag):
    args: memoryview  # type: ignore[assignment]


_decode_batch_view = msgspec.msgpack.Decoder(_BatchView).decode
_decode_command_view = msgspec.msgpack.Decoder(
    Union[tuple(_CallView if each is Call else each for each in get_args(Command))]
).decode


def _decode_large_batch(value: bytes) -> Batch:
    batch = Batch(*astuple(_decode_batch_view(value)))
    entries = []
    for each in batch.entries:
        command = each.command if len(each.command) > LARGE_BYTES else bytes(each.command)
        entries.append(Entry(each.session, each.seq, each.acks, command, each.after, each.may_defer))
    return replace(batch, entries=tuple(entries))


def decode_large_command(encoded: bytes) -> Command:
    """Decode a command. The ``args`` of a ``Call`` are a read-only memoryview, which must be copied to be stored."""
    command: Command = _decode_command_view(encoded)
    return Call(*astuple(command)) if type(command) is _CallView else command


def command_of(entry: Entry) -> Command | None:
    """Decode an entry's command as the state machine does. Return None if that refuses it."""
    try:
        return (decode_command if len(entry.command) <= LARGE_BYTES else decode_large_command)(entry.command)
    except (ValueError, RecursionError):  # ValueError: also msgspec's errors and broken UTF-8.
        return None


def decode_outline(value: bytes) -> Batch:
    """Decode a slot's value, but leave its entries encoded."""
    return Batch(0, 0, (), value) if is_stop_sign(value) else _decode_outline(value)
