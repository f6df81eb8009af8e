"""Read the SQLite database in which acceptors kept their records up to release 0.4.0. Nothing writes one any more.

An update needs it for the ensemble's settings, and to see that the last snapshot has every call.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Union

import msgspec

from concoord_ray.disk.acceptor_state import AcceptorState, Stored

DATABASE_NAME = "acceptor.sqlite"
#: Makes SQLite open a file without writing to it or locking it.
_READ_ONLY = "mode=ro&vfs=unix-none"


class _Totals(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=101):
    """A row that every commit has rewritten. It reveals a row that is lost, or has reverted to an older version."""

    commit: int
    #: The number of all other rows, and the sum of their checksums modulo 2**64.
    rows: int
    checksums: int


_decode = msgspec.msgpack.Decoder(Union[Stored, _Totals]).decode


def read_database(path: Path) -> tuple[AcceptorState, int]:
    """Return the state in a database, and its number of commits. Raises ValueError if anything is damaged or lost."""
    state = AcceptorState()
    totals = None
    checksums = []
    for checksum, content in _rows(path):
        if not isinstance(content, bytes) or checksum != _checksum_of(content):
            raise ValueError(f"a row of {path.name} does not match its checksum")
        record = _decode(content)
        if isinstance(record, _Totals):
            totals = record
        else:
            state.add(record)
            checksums.append(checksum)
    if totals is None or (totals.rows, totals.checksums) != (len(checksums), sum(checksums) % 2**64):
        raise ValueError(f"rows of {path.name} are lost, or old ones came back")
    return state, totals.commit


def _rows(path: Path) -> Iterator[tuple[int, object]]:
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?{_READ_ONLY}", uri=True)) as connection:
            connection.execute("PRAGMA locking_mode=EXCLUSIVE")  # SQLite then keeps the index of its log in memory.
            yield from connection.execute("SELECT checksum, content FROM records")
    except sqlite3.Error as error:
        raise ValueError(f"SQLite cannot read {path.name}: {error}") from error


def _checksum_of(content: bytes) -> int:
    return int.from_bytes(blake2b(content, digest_size=8).digest(), "big", signed=True)
