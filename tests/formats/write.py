"""Write golden files of the present format: ``python -m tests.formats.write``, under two versions of Python.

A ``.log`` has all slots of a small history, and a ``.backup`` the state in the middle of it. Files are never replaced.
"""

from __future__ import annotations

import os
import sys
import zlib
from pathlib import Path
from typing import Any

import msgspec

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.disk.files import write_file
from concoord_ray.pickling.versions import ship_by_value
from concoord_ray.protocol.commands import CloseSession, Delete, encode_message
from concoord_ray.protocol.snapshots import STATE_FORMAT
from tests.formats import app
from tests.machine.log import Client, Handle, result
from tests.machine.restored import RestoredLog

#: ``make versions`` names another folder, to write files with one cloudpickle and read them with another.
FOLDER = Path(os.environ.get("CONCOORD_GOLDEN_FILES") or Path(__file__).parent)
SHIPPED = sorted(set(objects.__all__) - {"Dict"})
_ARGUMENTS: dict[str, tuple[Any, ...]] = {"Barrier": (2,), "CountDownLatch": (1,), "RateLimiter": (1,)}


def _create(client: Client, name: str, cls: Any, *args: Any, **kwargs: Any) -> int:
    """Create an object by the command that the decorator sends, without the path of its source."""
    command = concoord.ReplicatedClass[..., Any](cls, name=name)._creation(args, kwargs)
    command = msgspec.structs.replace(command, owner="main", about=msgspec.structs.replace(command.about, place=""))
    return int(result(client.ask(command)).object_id)


def first_half() -> tuple[Client, dict[str, int]]:
    """Use every kind of object. Session 1 holds, session 2 waits, and session 3 has ended."""
    log = RestoredLog()
    holder, waiter, gone = log.open(), log.open(), log.open()
    ids = {name: _create(holder, name, getattr(concoord, name), *_ARGUMENTS.get(name, ())) for name in SHIPPED}
    for name in ("jobs", "staff"):
        ids[name] = _create(holder, name, app.Jobs)
    ids["boss"] = _create(holder, "boss", app.Boss, Handle(ids["staff"]))
    ids["keys"] = _create(holder, "keys", concoord.Map, {app.Key(1): app.State.DONE})
    ids["tasks"] = _create(holder, "tasks", concoord.Queue, redeliver=True)
    lock = _create(holder, "deleted", concoord.Lock)
    ids["shared"] = _create(holder, "shared", concoord.Condition, Handle(lock))
    holder.ask(Delete(lock))
    for name in ("Lock", "RLock", "Semaphore", "BoundedSemaphore", "shared"):
        holder.call(ids[name], "acquire")
        waiter.park(ids[name], "acquire")
    waiter.park(ids["Lock"], "acquire_all", [Handle(ids["RLock"])])
    holder.call(ids["RWLock"], "acquire_write")
    waiter.park(ids["RWLock"], "acquire_read")
    holder.call(ids["tasks"], "put", "task")
    holder.call(ids["tasks"], "get")
    waiter.park(ids["tasks"], "get")
    waiter.park(ids["Event"], "wait", 5)
    gone.call(_create(holder, "lingering", concoord.Lock), "acquire", linger=5)
    gone.send(CloseSession())
    holder.call(ids["Map"], "set", "a", app.Key(1))  # Replaced below, so that the map does not need this class.
    holder.call(ids["Counter"], "increment", 41)
    holder.call(ids["Map"], "set", "a", [1, (2.5, None)], 3600)
    holder.call(ids["jobs"], "add", app.Key(1), app.State.DONE)
    for name in ("Map", "AtomicLong", "AtomicReference"):
        holder.call(ids[name], "version")
    holder.call(ids["jobs"], "acquire")
    waiter.park(ids["jobs"], "wait")
    return holder, ids


def main() -> None:
    backup = FOLDER / f"format{STATE_FORMAT}-python3{sys.version_info.minor}.backup"
    if backup.exists():
        raise SystemExit(f"{backup.name} exists.")
    for name in (app.__name__, "dataclasses", "reprlib"):  # Functions take the paths of their modules along.
        ship_by_value(name.partition(".")[0])  # Decided by the true path.
        sys.modules[name].__file__ = name.replace(".", "/") + ".py"
    holder, ids = first_half()
    log = holder.log
    assert isinstance(log, RestoredLog)
    write_file(backup, log.executors[0].snapshot(), ensemble="here", slot=len(log.batches))
    holder.call(ids["jobs"], "add", app.Key(2), app.State.DONE)
    holder.call(ids["keys"], "set", app.Key(2), app.State.RUN)
    backup.with_suffix(".log").write_bytes(zlib.compress(encode_message(log.batches)))


if __name__ == "__main__":
    main()
