"""Ray clusters side by side. Each is a driver with a Ray of its own, which runs the functions that the test sends."""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import logging
import multiprocessing
import os
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timezone
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

import ray

import concoord_ray as concoord
from concoord_ray.api.operations import draining
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.ray_private.worker import log_file_stem
from tests.integration.waiting import until

T = TypeVar("T")
PATIENCE_S = 180.0
#: What the functions that run in a side keep for later ones.
kept: dict[str, Any] = {}


class Side:
    """One cluster. ``python`` may have another version of Ray, and the folder ``release`` another of this package."""

    def __init__(self, python: str = sys.executable, release: str = "", **variables: str) -> None:
        root = str(Path(__file__).parents[2])
        variables |= {"PYTHONPATH": os.pathsep.join((release, root))} if release else {}
        self._pipe, theirs = multiprocessing.Pipe()
        with theirs:
            self.process = subprocess.Popen(
                [python, "-c", f"from {__name__} import serve; serve({theirs.fileno()})"],
                cwd=release or root,
                env=os.environ | variables,
                pass_fds=[theirs.fileno()],
            )
        self(os.getpid)  # Wait for its Ray: two that start at once may time out on a busy machine.

    def __call__(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run an importable function in the driver. A failure becomes an AssertionError with its traceback."""
        self._pipe.send((function, arguments))
        assert self._pipe.poll(PATIENCE_S), f"{function.__name__} does not return"
        failure, result = self._pipe.recv()
        assert not failure, failure
        return result

    def close(self) -> None:
        """Let the driver end normally."""
        self._pipe.close()
        self.process.wait(PATIENCE_S)


def serve(descriptor: int) -> None:
    """Start Ray, and run functions until the pipe is closed."""
    ray.init(address="local", num_cpus=1, include_dashboard=False, object_store_memory=80_000_000)
    pipe = Connection(descriptor)
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError:
            return
        try:
            pipe.send(("", function(*arguments)))
        except Exception:
            pipe.send((traceback.format_exc(), None))


@dataclass
class Outcome:
    """The results of one caller's calls, up to its first error."""

    #: The results of its increments of the counter.
    counts: list[int] = field(default_factory=list)
    error: str = ""
    longest_pause_s: float = 0.0


def named(cls: Any, name: str) -> Any:
    return cls.options(name=name, get_if_exists=True).remote()


def keep_counting(way: str, stop: str) -> Outcome:
    """Increment the counter in one way, until the file ``stop`` exists or a call fails."""
    counter, lock, tokens = named(concoord.Counter, "count"), named(concoord.Lock, "shared"), [0]
    outcome, free = Outcome(), named(concoord.Lock, f"free for {stop}")

    def under_lock() -> None:
        with lock as token:
            assert token > tokens.pop()
            tokens.append(token)
            outcome.counts.append(counter.increment())

    steps: dict[str, Callable[[], None]] = {
        "direct": lambda: outcome.counts.append(counter.increment()),
        "without waiting": lambda: free.acquire(blocking=False) and free.release(),
        "remote": lambda: outcome.counts.append(ray.get(counter.increment.remote())),
        "aio": lambda: outcome.counts.append(asyncio.run(counter.increment.aio())),
        "task": under_lock,
    }
    try:
        for turn in itertools.takewhile(lambda _: not Path(stop).exists(), itertools.count()):
            began_s = time.monotonic()
            steps[way]()
            outcome.longest_pause_s = max(outcome.longest_pause_s, time.monotonic() - began_s)
            if turn == 0:
                Path(f"{stop}.{way}").touch()
            time.sleep(0.02)
    except concoord.ConcoordError as error:
        outcome.error = repr(getattr(error, "cause", error))
    return outcome


def start_load(stop: str) -> None:
    """Call from four threads of the driver, and count under the shared lock from a task."""
    outcomes: dict[str, Outcome] = {}
    ways = ("direct", "remote", "aio", "without waiting")

    def run(way: str) -> None:
        outcomes[way] = keep_counting(way, stop)

    threads = [threading.Thread(target=run, args=(way,), daemon=True) for way in ways]
    kept["load"] = stop, threads, outcomes, ray.remote(keep_counting).remote("task", stop)
    for thread in threads:
        thread.start()
    until(lambda: all(Path(f"{stop}.{way}").exists() for way in (*ways, "task")), PATIENCE_S)


def end_load() -> dict[str, Outcome]:
    """Stop the load, and return what each of its callers has seen."""
    stop, threads, outcomes, task = kept.pop("load")
    Path(stop).touch()
    for thread in threads:
        thread.join(PATIENCE_S)
    assert len(outcomes) == len(threads)
    return {**outcomes, "task": ray.get(task, timeout=PATIENCE_S)}


def count() -> int:
    return int(named(concoord.Counter, "count").getvalue())


def increment() -> int:
    return int(named(concoord.Counter, "count").increment())


def recover_from(source: str) -> None:
    concoord.recover(source=source, force=True)
    with contextlib.suppress(concoord.SessionExpired):
        count()


def go_back(source: str) -> None:
    concoord.recover(source=source, archive="")
    with contextlib.suppress(concoord.SessionExpired):
        count()


class Ticker:
    """Its timer puts slots into the log up to the last moment."""

    def __init__(self) -> None:
        self.ticks = 0
        self.tick()

    def tick(self) -> int:
        self.ticks += 1
        concoord.call_later(0.01, self.tick)
        return self.ticks

    def count(self) -> int:
        return self.ticks


def _count_and_token(name: str) -> tuple[int, int]:
    with concoord.Lock.options(name="lock", ensemble=name, get_if_exists=True).remote() as token:
        return concoord.Counter.options(name="count", ensemble=name, get_if_exists=True).remote().increment(), token


def work_and_end(name: str, settings: dict[str, Any]) -> tuple[int, int]:
    """Start an ensemble, and stop it; or kill it, if its name says so. Return its last count and fencing token."""
    concoord.init(name, archive_takeover_s=3.0, **settings)
    concoord.replicated(name="ticker", ensemble=name)(Ticker).remote()
    answered = _count_and_token(name)
    if not name.startswith("crashed"):
        concoord.shutdown(name)
        return answered
    if not settings["storage"]:
        concoord.flush(name)
    _kill_members(name)
    return answered


def _kill_members(name: str) -> None:
    for actor_name in sorted(named_actors.all_names(name), key=lambda found: "acceptor" in found or "replica" in found):
        named_actors.kill(actor_name)
    until(lambda: not named_actors.all_names(name))


def meter_and_crash(settings: dict[str, Any], rate: Path) -> datetime:
    """Add the number in a file three times, and kill the ensemble. Return a time between the last two calls."""

    class Meter:
        total = 0

        def add(self) -> int:
            self.total += int(rate.read_text())
            return self.total

        def get(self) -> int:
            return self.total

    concoord.init(archive_takeover_s=3.0, **settings)
    meter = concoord.replicated(name="meter", determinism="warn")(Meter).remote()
    meter.add()
    meter.add()
    meter.get()  # The log has a slot's digests only from the next slot on.
    at = datetime.now(timezone.utc)
    meter.add()
    if "archive" in settings:
        concoord.flush()
    if "storage" in settings:
        _await_decided_log(Path(settings["storage"]))
    _kill_members("default")
    return at


def _await_decided_log(storage: Path) -> None:
    """Wait until a replica's disk has the calls so far. ``recover`` reads those files, which lag by some seconds."""
    from concoord_ray.storage.disk.decided_log_files import read_saved  # Release 0.9.0 imports this module too.

    slot = max(replica.applied_slot or 0 for replica in concoord.status().replicas)
    until(
        lambda: any((saved := read_saved(each)) and saved.next_slot >= slot for each in storage.glob("*/*/replica-*"))
    )


def read_meter() -> int:
    return concoord.get("meter").get()


def go_on_and_stop(name: str, settings: dict[str, Any]) -> tuple[int, int]:
    """Start what ``work_and_end`` has left, and return the next count and fencing token."""
    concoord.init(name, **settings)
    ticker = concoord.get("ticker", ensemble=name)
    ticks = ticker.count()
    until(lambda: ticker.count() > ticks)
    answered = _count_and_token(name)
    concoord.shutdown(name)
    return answered


def is_owner() -> bool:
    """Return whether this cluster's own members serve the ensemble."""
    try:
        status = concoord.status()
    except concoord.ConfigurationError:  # One run is being replaced by the next.
        return False
    return status.is_healthy and not status.is_guest


def hold_and_wait() -> None:
    """Take a lock, and begin to wait in a queue in two ways."""
    lock, queue = named(concoord.Lock, "held"), named(concoord.Queue, "awaited")
    assert lock.acquire()
    items: list[str] = []
    waiting = threading.Thread(target=lambda: items.append(queue.get()), daemon=True)
    kept["holding"] = lock, lock.inspect().holders, lock.lost.remote(), queue, queue.get.remote(), waiting, items
    until(lambda: len(queue.inspect().waiting) == 1)
    waiting.start()
    until(lambda: len(queue.inspect().waiting) == 2)


def check_holds_and_waits() -> None:
    lock, holders, lost, queue, first, waiting, items = kept.pop("holding")
    assert [each.token for each in lock.inspect().holders] == [each.token for each in holders]
    queue.put("first")
    queue.put("second")
    waiting.join(PATIENCE_S)
    assert (ray.get(first, timeout=PATIENCE_S), items) == ("first", ["second"])
    lock.release()
    assert ray.get(lost, timeout=PATIENCE_S) is False


class Topic:
    """Its second subscriber's queue is full, and a background task reads the first."""

    def __init__(self) -> None:
        self.queues: list[asyncio.Queue[str]] = [asyncio.Queue(1) for _ in range(3)]
        self.queues[1].put_nowait("old")
        self.heard: list[str] = []
        self.listener = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        while True:
            self.heard.append(await self.queues[0].get())

    async def publish(self, message: str) -> None:
        for queue in self.queues:
            await queue.put(message)

    async def take(self, index: int) -> str:
        return await self.queues[index].get()

    def all_heard(self) -> list[str]:
        return self.heard


def suspend_a_loop() -> None:
    topic = concoord.replicated(name="topic")(Topic).remote()
    kept["suspended"] = topic, topic.publish.remote("first")
    until(lambda: topic.all_heard() == ["first"])


def check_the_loop_goes_on() -> None:
    topic, publishing = kept.pop("suspended")
    taken = [topic.take.remote(index) for index in (1, 1, 2)]
    assert ray.get([*taken, publishing], timeout=PATIENCE_S) == ["old", "first", "first", None]
    ray.get(topic.publish.remote("second"), timeout=PATIENCE_S)
    assert topic.all_heard() == ["first", "second"]


def take_token() -> int:
    """Enter the lock, and stay in it."""
    kept["fenced"] = named(concoord.Lock, "fenced")
    return int(kept["fenced"].__enter__())


def is_fenced() -> bool:
    """Return whether the handle of ``take_token`` has reported the loss."""
    try:
        kept["fenced"].locked()
    except concoord.ConcoordError as error:
        return isinstance(error, concoord.SessionExpired)
    return False


def is_still_locked() -> bool:
    return bool(kept["fenced"].locked())


def is_guest() -> bool:
    try:
        status = concoord.status()
    except concoord.ConfigurationError:
        return False
    return status.is_healthy and status.is_guest


class NeedsLibrary:
    """Its constructor imports what no cluster has."""

    def __init__(self) -> None:
        import a_library_of_green  # noqa: F401

    def use(self) -> None: ...


def create_without_library() -> None:
    concoord.replicated(NeedsLibrary).remote()


def resize() -> None:
    concoord.init().resize(replicas=3)


def hold(name: str) -> None:
    kept[name] = named(concoord.Lock, name)
    kept[name].__enter__()


def let_go(name: str) -> None:
    """End the block of ``hold``. That raises GrantLost if the lock was lost at any time."""
    kept.pop(name).__exit__(None, None, None)


def is_held(name: str) -> bool:
    return bool(named(concoord.Lock, name).locked())


def drain(timeout_s: float) -> str:
    """Drain the cluster's only node, and return what that has logged."""
    handler = logging.StreamHandler(text := io.StringIO())
    draining.logger.addHandler(handler)
    draining.drain(draining.find_node(None), timeout_s)
    draining.logger.removeHandler(handler)
    return text.getvalue()


def shut_down_patiently() -> None:
    """Under load, a guest's members have taken 40 s to start. Half of the timeout is for that."""
    concoord.shutdown(timeout_s=1.5 * PATIENCE_S)


def undo_drain() -> None:
    from concoord_ray.on_ray.cluster.records import gcs_entries  # The oldest release lacks it.

    gcs_entries.mark_drained(draining.find_node(None), is_drained=False)


def join_as_client() -> None:
    concoord.init(takeover=False)


def take_over_soon() -> None:
    concoord.take_over(timeout_s=8)


def log_folder() -> Path:
    stem = log_file_stem()
    assert stem is not None
    return stem.parent


def address() -> str:
    return str(ray.get_runtime_context().gcs_address)


def has_run() -> bool:
    return gcs.find_plan("default") is not None


def has_members() -> bool:
    run = gcs.find_record("default").run
    return run is not None and bool(named_actors.running_members(run.plan))
