"""Write golden files of the present format: ``python -m tests.formats.write``, under each Python.

A ``.backup`` has the state after a small history. A ``.zip`` has that state and a log of later calls, as a crash leaves
them in an archive, a replica's directory and an acceptor's directory. Files are never replaced.
``attributes.json`` gets the present attributes of each tag and version, and ``tags.txt`` gets all tags.
"""

from __future__ import annotations

import asyncio
import copyreg
import gc
import importlib
import inspect
import json
import os
import pickle
import shutil
import sys
import tempfile
from fractions import Fraction
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any
from unittest import mock

import msgspec

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.cli.classic import samples
from concoord_ray.config import Config
from concoord_ray.executor.outgoing.call_arguments import call_key
from concoord_ray.executor.state_machine.tables.handle_references import LOST_REFERRERS
from concoord_ray.paxos.messages import Member, Role, Truncated
from concoord_ray.protocol import tags
from concoord_ray.protocol.callers import BlockId, CallSite, Creator
from concoord_ray.protocol.commands import (
    READY,
    Attach,
    Call,
    Cancel,
    CloseSession,
    Create,
    Delete,
    Exchange,
    LinkShards,
    Lookup,
    ObjectInfo,
)
from concoord_ray.protocol.family_keys import CONFIGURE
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION
from concoord_ray.protocol.outgoing import Completions, DispatchRequest, DispatchRequests, RefResult, ResultKind
from concoord_ray.protocol.snapshots import STATE_FORMAT, header
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.runtime.coroutines import asyncio_private, frames
from concoord_ray.runtime.coroutines.source import AsyncSource, read_source
from concoord_ray.runtime.pickling.class_versions.sent_by_value import register_if_by_value
from concoord_ray.runtime.pickling.ray_types.actor_handles import ActorHandle
from concoord_ray.runtime.pickling.values.opaque_values import make_opaque
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Contact, ManifestKind, RunInfo, Successor
from concoord_ray.storage.archive.timeline import readings_in
from concoord_ray.storage.disk.acceptor_state import EnsembleMetadata
from concoord_ray.storage.disk.decided_log_files import LogFiles
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles
from concoord_ray.storage.disk.snapshot_format import write_file
from tests.executor.state_machine.families.test_families import of_key
from tests.executor.state_machine.log import Client, Handle, calling, result
from tests.executor.state_machine.restored import RestoredLog
from tests.formats import app
from tests.storage.disk.pieces import START, VIEW, accepted, opened

#: ``make versions`` names another folder, to write files with one cloudpickle and read them with another.
FOLDER = Path(os.environ.get("CONCOORD_GOLDEN_FILES") or Path(__file__).parent)
SHIPPED = sorted(objects.__all__)
ATTRIBUTES = FOLDER / "attributes.json"
TAGS = FOLDER / "tags.txt"
JOB = "a cluster/a job"


def _creation(name: str, cls: Any, *args: Any, **kwargs: Any) -> Create:
    """Return the command that the decorator sends to create an object, without the path of its source."""
    command = concoord.ReplicatedClass[..., Any](cls, name=name)._build_command(args, kwargs)
    about = msgspec.structs.replace(command.about, place="")
    return msgspec.structs.replace(command, owner="main", about=about, creator=Creator("", "app.py", 1))


def _create(client: Client, name: str, cls: Any, *args: Any, **kwargs: Any) -> int:
    return int(result(client.ask(_creation(name, cls, *args, **kwargs))).object_id)


def _arguments(name: str) -> list[int]:
    """Return a 2 for each required argument of a shipped class, as in ``Barrier(2)``."""
    _, *parameters = inspect.signature(getattr(objects, name).__init__).parameters.values()
    return [2 for each in parameters if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD]


def keyed(object_id: int, method: str, *args: Any) -> Call:
    """Return a call with an idempotency key. The files have its fingerprint, so that must not change either."""
    key = call_key("order-17", ObjectInfo(object_id, None, "Counter", {}), method, args, {})
    return msgspec.structs.replace(calling(object_id, method, *args), key=key)


def first_half() -> tuple[Client, dict[str, int]]:
    """Use every kind of object. Session 1 holds, session 2 waits, and session 3 has ended."""
    log = RestoredLog()
    holder, waiter, gone = log.open(), log.open(), log.open()
    ids = {name: _create(holder, name, getattr(concoord, name), *_arguments(name)) for name in SHIPPED}
    ids |= {name: _create(holder, name, getattr(samples, name)) for name in samples.__all__}
    for name in ("jobs", "staff"):
        ids[name] = _create(holder, name, app.Jobs)
    ids["boss"] = _create(holder, "boss", app.Boss, Handle(ids["staff"]))
    ids["keys"] = _create(holder, "keys", concoord.Map, {app.Key(1): app.State.DONE})
    ids["tasks"] = _create(holder, "tasks", concoord.WorkQueue, max_attempts=2, visibility_timeout=60)
    lock = _create(holder, "deleted", concoord.Lock)
    ids["shared"] = _create(holder, "shared", concoord.Condition, Handle(lock))
    holder.ask(Delete(lock))
    for name in ("Lock", "RLock", "Semaphore", "BoundedSemaphore", "shared"):
        holder.call(ids[name], "acquire")
        waiter.park(ids[name], "acquire")
    waiter.park(ids["Lock"], "acquire_all", [Handle(ids["RLock"])])
    holder.call(ids["RWLock"], "acquire_write")
    waiter.park(ids["RWLock"], "acquire_read")
    holder.call(ids["Queue"], "put_many", "ab")
    holder.call(ids["Queue"], "get")
    holder.call(ids["tasks"], "put", "dead")
    for _ in range(2):
        holder.call(ids["tasks"], "nack", holder.call(ids["tasks"], "receive"), 0)
    holder.call(ids["tasks"], "put", "task")
    holder.call(ids["tasks"], "put", "later", delay=30)
    holder.call(ids["WorkQueue"], "put", holder.call(ids["tasks"], "receive"))
    waiter.park(ids["tasks"], "receive")
    waiter.park(ids["Event"], "wait", 5)
    gone.call(_create(holder, "lingering", concoord.Lock), "acquire", linger=5)
    gone.send(CloseSession())
    ids["timed"] = _create(holder, "timed", concoord.Semaphore, 2)
    for ttl in (0.5, 5):
        holder.call(ids["timed"], "acquire", ttl=ttl)
    log.pass_time(0.5)
    holder.call(ids["Map"], "set", "a", app.Key(1))  # Replaced below, so that the map does not need this class.
    holder.ask(keyed(ids["Counter"], "increment", 41))
    holder.call(ids["Map"], "set", "a", [1, (2.5, None)], 3600)
    holder.call(ids["jobs"], "add", app.Key(1), app.State.DONE)
    for name in ("Map", "AtomicLong", "AtomicReference"):
        holder.call(ids[name], "version", reader="a watch")
    holder.call(ids["jobs"], "acquire")
    _use_families_and_queues(log.open())
    _use_shards_and_idle_keys(log.open())
    _use_short_lives(log.open())
    _use_async_methods(log.open())
    _use_generators_and_tasks(log.open())
    _use_old_code_and_actors(log.open())
    _use_limits_and_signals(log.open())
    _use_jobs_and_flushes(log.open())
    return holder, ids


def _use_families_and_queues(client: Client) -> None:
    """As session 4, use families, opaque values, lost grants, and more of the queues."""
    for name, cls, args, method in (
        ("users", concoord.Lock, (), "acquire"),
        ("scores", concoord.Counter, (5,), "increment"),
    ):
        command = msgspec.structs.replace(_creation(name, cls, *args), is_family=True)
        client.ask(of_key(result(client.ask(command)).object_id, 17, method))
    later = _create(client, "later", concoord.WorkQueue, visibility_timeout=600)
    for priority in (1, 3, 2):
        client.call(later, "put", make_opaque(Fraction(priority, 7)), priority=priority)
    client.call(later, "receive", detach=True)
    client.call(later, "stats")  # Snapshots keep the reply.
    client.call(_create(client, "paused", concoord.RateLimiter, 5), "pause", 600)

    forced = _create(client, "forced", concoord.Lock)
    client.ask(msgspec.structs.replace(calling(forced, "acquire"), site=CallSite("app.py", 7, "main")))
    client.call(forced, "inspect")
    client.call(forced, "force_release")
    overdue = _create(client, "overdue", concoord.WorkQueue, max_attempts=1, visibility_timeout=0.01)
    client.call(overdue, "put", "slow")
    client.call(overdue, "receive")
    client.log.pass_time(0.01)
    client.park(overdue, "receive", detach=True)
    full = _create(client, "full", concoord.Queue, 1)
    client.call(full, "put", make_opaque([app.Key(5), "x" * 1000]))
    assert client.send(keyed(full, "put", "next")) == []


def _use_shards_and_idle_keys(client: Client) -> None:
    """As session 5, use shards, blocks, debts, idle keys, caches and unchecked replies."""
    ensembles, replace = ("default", "other"), msgspec.structs.replace
    shard = result(client.ask(replace(_creation("shard", concoord.Lock), is_family=True, ensembles=ensembles)))
    client.ask(LinkShards(shard.object_id, (("here", shard.object_id), ("there", 9))))
    client.ask(replace(of_key(shard.object_id, 17, "acquire", ttl=600), block=BlockId("main", 1)))
    client.call(_create(client, "in debt", concoord.RateLimiter, 0.01, 5), "charge", 8)
    put_off = _create(client, "put off", concoord.WorkQueue)
    for method, argument in (("release", 600), ("reject", "hopeless")):
        client.call(put_off, "put", method)
        client.call(put_off, method, client.call(put_off, "receive"), argument)
    visits = result(client.ask(replace(_creation("visits", app.Visit, "hello"), is_family=True, idle_ttl_s=600.0)))
    client.call(visits.object_id, CONFIGURE, "welcome")
    client.log.decide(*(client.entry(of_key(visits.object_id, 17, "greet")) for _ in range(2)))


def _use_short_lives(client: Client) -> None:
    """As session 6, use ephemeral items, watches of a prefix, actors, and short lives."""
    servers = _create(client, "servers", concoord.Map)
    client.call(servers, "version", reader="a watch", prefix="gpu/")
    for key in ("gpu/0", "cpu/0"):
        client.call(servers, "set", key, ActorHandle(b"id", "Server", "cluster", b"of Ray"), ephemeral=key == "gpu/0")
    client.ask(msgspec.structs.replace(_creation("nightly", concoord.Set), ends_with="a process"))


def _use_async_methods(client: Client) -> None:
    """As session 7, use suspended calls, tasks, thread locks, and layouts of sets."""
    kitchen = _create(client, "kitchen", app.Kitchen)
    client.call(kitchen, "open")
    client.call(kitchen, "cook", "soup")
    client.park(kitchen, "serve", "Ann", "Bob")  # Has the lock and one dish, and waits in the queue.
    client.park(kitchen, "serve", "Cy")  # Waits for the lock.
    client.park(kitchen, "clean")
    _create(client, "codes", app.Codes)


def _use_generators_and_tasks(client: Client) -> None:
    """As session 8, use hash numbers, generators, context variables, and outgoing calls."""
    client.park(_create(client, "theatre", app.Theatre), "pay")
    courier = _create(client, "courier", app.Courier)
    client.park(courier, "deliver")
    term = result(client.ask(Attach("", "here")))
    first, second = orders_after(client, term, {})
    received = [(order.call_id, order.revision) for order in (first, second)]
    orders_after(client, term, {courier: Completions(received, [(first.call_id, 0, result_of(2))])})


def _use_old_code_and_actors(client: Client) -> None:
    """As session 9, use old code of a call, a created actor, and new kinds of holders."""
    shop = _create(client, "shop", app.Shop)
    client.park(shop, "order")
    client.upgrade(shop, app.LaterShop)
    client.park(_create(client, "office", app.Office), "file", "a bill")
    client.call(_create(client, "detached", concoord.Lock), "acquire", detach=True)
    displaced = _create(client, "displaced", concoord.Semaphore, 2)
    gone = client.log.open()
    for each in (gone, client):
        each.call(displaced, "acquire")
    gone.send(CloseSession())
    client.call(displaced, "release", owner="another thread")


def _use_limits_and_signals(client: Client) -> None:
    """As session 11, use a queued call, a cancelled chain, a semaphore for signals, and objects that share a pack."""
    parts = _create(client, "parts", concoord.Queue)
    command = msgspec.structs.replace(_creation("garage", app.Garage, Handle(parts)), max_concurrency=1)
    garage = result(client.ask(command)).object_id
    first, _ = (client.park(garage, "repair", car) for car in ("van", "bus"))
    client.log.settle()
    client.send(Cancel(first))
    client.log.settle()
    client.call(_create(client, "signals", concoord.Semaphore, 0), "release")
    command = msgspec.structs.replace(_creation("tickets", app.Ticket), is_family=True)
    tickets = result(client.ask(command)).object_id
    for key in range(20):
        client.ask(of_key(tickets, key, "sell", f"guest {key}"))


def _use_jobs_and_flushes(client: Client) -> None:
    """As session 12, queue a ``__ray_ready__``, and wait for two events without names. A recovery has kept one."""
    client.park(result(client.log.look(Lookup("garage"))).object_id, READY)
    for is_recovered in (False, True):
        command = msgspec.structs.replace(_creation("event", concoord.Event), name=None, creator=Creator(JOB))
        event = result(client.ask(command)).object_id
        client.park(event, "wait")
        if is_recovered:
            for machine in client.log.machines:
                machine.state.refcounts.pin_for_job(LOST_REFERRERS, [event])


def orders_after(dispatcher: Client, term: int, news: dict[int, Completions]) -> list[DispatchRequest]:
    """Bring a dispatcher's news, and return its next orders."""
    return msgspec.msgpack.decode(result(dispatcher.ask(Exchange("", term, news))), type=DispatchRequests).requests


def result_of(value: Any) -> RefResult:
    """Return the result of a task that has returned this value."""
    return RefResult(ResultKind.VALUE, pickle.dumps(value))


def attributes_by_tag() -> dict[str, str]:
    """Return the attributes that any instance of each tag has, since some are set only when they are needed."""
    executor = first_half()[0].log.machines[0]
    todo: list[Any] = [instance for _, instance in executor.objects.instances()] + list(executor.state.inbound.all())
    seen = set(map(id, todo))
    found: dict[str, str] = {}
    for each in todo:
        kind = type(each)
        if reduced := tags.reduce_tagged(kind):
            ordered = getattr(kind, "_fields" if isinstance(each, tuple) else "__struct_fields__", ())
            is_future = isinstance(each, asyncio.Future)
            attributes = asyncio_private.attributes_of(each) if is_future else getattr(each, "__dict__", ())
            tag = "{} {}".format(*reduced[1])
            names = ordered or sorted({*attributes, *vars(copyreg)["_slotnames"](kind), *found.get(tag, "").split()})
            found[tag] = " ".join(name for name in names if not name.endswith("_"))
        for part in gc.get_referents(each):
            if id(part) not in seen and not isinstance(part, (type, FunctionType, ModuleType)):
                seen.add(id(part))
                todo.append(part)
    return dict(sorted(found.items()))


def write_directories(folder: Path, snapshot: bytes, batches: list[bytes]) -> None:
    """Store a snapshot and the slots after it in an archive and on a replica's disk, and those slots as votes."""
    slot, config, python = header(snapshot).next_slot, Config(session_ttl_s=20.0), sys.version_info.minor
    segment = Segment("here", slot, tuple(batches[slot:]))

    chain = Chain(f"file://{folder}/archive", "default")
    run = RunInfo(
        "run",
        "here",
        7,
        "here",
        PROTOCOL_VERSION,
        f"3.{python}",
        {"session_ttl_s": config.session_ttl_s},
        "secret",
        release=RELEASE,
    )
    members = (Contact(Member(Role.REPLICA, 0, 1), "192.0.2.1", 14000),)
    chain.claim(run, None, members, snapshot)
    claim = chain.read(1)
    manifest = msgspec.structs.replace(
        claim.following(ManifestKind.LOG, run, claim.wall_ns), next_slot=segment.next_slot
    )
    manifest = chain.append(manifest.with_readings(readings_in(segment)), claim, segment).manifest
    release = manifest.following(ManifestKind.RELEASE, run, manifest.wall_ns)
    chain.append(msgspec.structs.replace(release, age_s=60.0, successor=Successor("next", "guest", members)), manifest)

    snapshots = SnapshotFiles(folder / "replica-0", ensemble="here")
    snapshots.write(slot, snapshot)
    LogFiles(snapshots.directory).append(segment)
    snapshots.close()

    with opened(folder / "acceptor-0", ensemble="here") as storage:
        metadata = EnsembleMetadata("default", "here", bytes(32), msgspec.msgpack.encode(config), 7, VIEW, (), python)
        votes = [accepted(each, batches[each]) for each in range(slot, len(batches))]
        storage.append([metadata, *START, *votes, Truncated(slot, 0)])


def _read_source_without_path(code: CodeType) -> AsyncSource | None:
    """Return the source of a function of asyncio. A suspended call takes that along, with the path of its file."""
    source = read_source(code)
    return None if source is None else source._replace(file="/".join(Path(source.file).parts[-2:]))


def _all_tags() -> list[str]:
    for module in tags._IMPORTED_ON_DEMAND:
        importlib.import_module(f"{tags.PACKAGE}.{module}")
    return sorted(tags._by_tag)


@mock.patch.object(frames, "read_source", _read_source_without_path)
def main() -> None:
    backup = FOLDER / f"format{STATE_FORMAT}-python3{sys.version_info.minor}.backup"
    if backup.exists():
        raise SystemExit(f"{backup.name} exists.")
    recorded = json.loads(ATTRIBUTES.read_text(encoding="utf-8")) if ATTRIBUTES.exists() else {}
    ATTRIBUTES.write_text(json.dumps(recorded | attributes_by_tag(), indent=2, sort_keys=True) + "\n", encoding="utf-8")
    TAGS.write_text("\n".join(_all_tags()) + "\n", encoding="utf-8")
    for name in (
        app.__name__,
        "contextlib",
        "dataclasses",
        "reprlib",
    ):  # Functions take the paths of their modules along.
        register_if_by_value(name.partition(".")[0])  # Decided by the true path.
        sys.modules[name].__file__ = name.replace(".", "/") + ".py"
    source = (Path(__file__).parent / "app.py").read_text(encoding="utf-8")
    exec(compile(source, app.__file__, "exec"), vars(app))  # Bytecode takes the path of its file along too.
    holder, ids = first_half()
    log = holder.log
    assert isinstance(log, RestoredLog)
    snapshot = bytes(log.machines[0].snapshot())
    write_file(backup, snapshot, ensemble="here", slot=len(log.batches))
    holder.call(ids["jobs"], "add", app.Key(2), app.State.DONE)
    holder.call(ids["keys"], "set", app.Key(2), app.State.RUN)
    with tempfile.TemporaryDirectory() as folder:
        write_directories(Path(folder), snapshot, log.batches)
        shutil.make_archive(str(backup.with_suffix("")), "zip", folder)


if __name__ == "__main__":
    main()
