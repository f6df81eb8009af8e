"""The cost of calls with a synchronous archive, next to a bare put to the same bucket.

The bucket is a directory, whose requests are delayed to take as long as a cloud's. The shipped roles run over real
connections in this process, without Ray. Run ``python -m tests.bench.archive``.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import tempfile
import threading
import time
from collections import Counter as Tally
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

from concoord_ray import Counter, Lock
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.on_ray.handover.flush import await_archive
from concoord_ray.protocol.commands import Call
from concoord_ray.storage.archive.bucket import Bucket
from tests.executor.state_machine.log import calling
from tests.support.members import PATIENCE_S, members

_IN_FLIGHT = 100
_requests: Tally[str] = Tally()


@contextlib.contextmanager
def _delayed(put_s: float) -> Iterator[None]:
    """Let each put take ``put_s``, and each other request half as long."""

    def delayed(name: str, takes_s: float) -> Any:
        request = getattr(Bucket, name)

        def delayed_request(*arguments: Any, **keywords: Any) -> Any:
            until_s = time.monotonic() + takes_s
            _requests[name] += 1
            result = request(*arguments, **keywords)
            time.sleep(max(0.0, until_s - time.monotonic()))
            return result

        return patch.object(Bucket, name, delayed_request)

    with contextlib.ExitStack() as patches:
        for name in ("create", "put", "get", "exists", "children"):
            patches.enter_context(delayed(name, put_s if name in ("create", "put") else put_s / 2))
        yield


def _median_s(action: Callable[[], object], count: int, pause_s: float = 0.0) -> float:
    times_s = []
    for _ in range(count):
        time.sleep(pause_s)
        began_s = time.perf_counter()
        action()
        times_s.append(time.perf_counter() - began_s)
    return statistics.median(times_s)


@contextlib.contextmanager
def _in_flight(client: Client, command: Call) -> Iterator[list[float]]:
    """Keep ``_IN_FLIGHT`` calls in flight during the block, and yield a list that gets the time of each answer."""
    answered_at_s: list[float] = []
    is_over = threading.Event()

    def call_again(_: object = None) -> None:
        answered_at_s.append(time.perf_counter())
        if not is_over.is_set():
            call = PendingCall(command)
            call.on_end = call_again
            client.begin(call)

    for _ in range(_IN_FLIGHT):
        call_again()
    try:
        yield answered_at_s
    finally:
        is_over.set()


def measure(put_s: float, count: int, directory: Path) -> None:
    """Print each figure, and its ratio to a bare put."""

    def show(measure: str, took_s: float, target: str = "") -> None:
        print(f"{measure:44} {took_s * 1e3:6.1f} ms  {took_s / bare_s:5.2f} puts  {target}")

    keys = map(str, itertools.count())
    bucket = Bucket((directory / "bare").as_uri())
    bare_s = _median_s(lambda: bucket.create(next(keys), bytes(1000)), count)
    show("bare put", bare_s)
    with members(archive=(directory / "waits").as_uri(), acceptors=3) as ensemble:
        client = ensemble.client
        counter, other = (ensemble.create(Counter).object_id for _ in range(2))
        lock = ensemble.create(Lock).object_id
        write = calling(counter, "increment")
        _requests.clear()
        show("write, one after another", _median_s(lambda: client.call(write), count), "at most 1.22")
        print(f"{'  requests for each':44} {_requests.total() / count:6.2f}")
        _requests.clear()
        show("write, after a pause", _median_s(lambda: client.call(write), count // 10, 1.3))
        print(f"{'  puts for each, with those in the background':44} {_requests['create'] / (count // 10):6.2f}")
        hold = calling(lock, "acquire"), calling(lock, "release")
        show("acquire and release", _median_s(lambda: [client.call(each) for each in hold], count // 2))
        with contextlib.closing(ensemble.another_client()) as reader, _in_flight(client, write) as answered_at_s:
            time.sleep(10 * put_s)
            began_s, n_before = time.perf_counter(), len(answered_at_s)
            time.sleep(2 * count * put_s)
            per_s = (len(answered_at_s) - n_before) / (time.perf_counter() - began_s)
            print(f"{f'{_IN_FLIGHT} writes in flight':44} {per_s:6.0f} /s  {per_s * bare_s:5.1f} a put  at least 46")
            read = calling(other, "getvalue")
            show("read beside them", _median_s(lambda: reader.call(read, readonly=True), count, put_s / 3))
    with members(archive=(directory / "may-lose").as_uri(), archive_may_lose_calls=True, acceptors=3) as ensemble:
        write = calling(ensemble.create(Counter).object_id, "increment")
        await_archive(ensemble.client, PATIENCE_S)
        show("write, with archive_may_lose_calls", _median_s(lambda: ensemble.client.call(write), count))
        show("  and flush()", _median_s(lambda: await_archive(ensemble.client, PATIENCE_S), count // 5, 0.1))


def main() -> None:
    """Parse the arguments, and measure."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.archive", description=__doc__)
    parser.add_argument("--put-ms", type=float, default=40, help="how long a put takes (default %(default)s)")
    parser.add_argument("--calls", type=int, default=50, help="how many are timed (default %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, _delayed(options.put_ms / 1e3):
        measure(options.put_ms / 1e3, options.calls, Path(directory))


if __name__ == "__main__":
    main()
