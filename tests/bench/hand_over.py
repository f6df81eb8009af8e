"""``python -m tests.bench.hand_over``: for how long do callers wait while one cluster hands its ensemble to another?

Two Ray clusters share an archive on SeaweedFS, whose ``weed`` has to be on the PATH. Every request to it is delayed by
30 ms. The target for a small state is a pause under 1 s. No call may fail, and no lock may be reported as lost.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path

import concoord_ray as concoord
from tests.integration import sides
from tests.integration.sides import Side
from tests.integration.waiting import until
from tests.support.s3 import s3_server

_DELAY_S = 0.03
#: An item of the map takes 200 bytes.
_ITEMS_PER_MB = 5000


async def _forward(listener: socket.socket, port: int) -> None:
    """Pass connections on to a port, and delay the first bytes of each request."""

    async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_store, to_store = await asyncio.open_connection("127.0.0.1", port)
        is_answered = True

        async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal is_answered
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                while data := await reader.read(1 << 20):
                    was_answered, is_answered = is_answered, reader is from_store
                    if was_answered and not is_answered:
                        await asyncio.sleep(_DELAY_S)
                    writer.write(data)
                    await writer.drain()

        await asyncio.gather(copy(from_client, to_store), copy(from_store, to_client))

    await (await asyncio.start_server(serve, sock=listener, limit=1 << 20)).serve_forever()


def _delayed(endpoint: str) -> str:
    listener = socket.create_server(("127.0.0.1", 0))
    work = _forward(listener, int(endpoint.rpartition(":")[2]))
    threading.Thread(target=asyncio.run, args=(work,), daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def fill(megabytes: int) -> None:
    """Grow a map to this size."""
    items = sides.named(concoord.Map, "items")
    for first in range(len(items), megabytes * _ITEMS_PER_MB, _ITEMS_PER_MB):
        items.update({f"key-{n}": f"{n:0185}" for n in range(first, first + _ITEMS_PER_MB)})
    concoord.flush()


def _measure(owner: Side, guest: Side, stop: str) -> float:
    """Have the guest take over, and return the longest time that one of its calls has taken."""
    guest(sides.hold_and_wait)
    guest(sides.start_load, stop)
    guest(concoord.take_over)
    until(lambda: owner(sides.is_guest), sides.PATIENCE_S, 2.0)
    outcomes = guest(sides.end_load)
    guest(sides.check_holds_and_waits)
    if errors := [each.error for each in outcomes.values() if each.error]:
        sys.exit(f"calls have failed: {errors}")
    return max(each.longest_pause_s for each in outcomes.values())


def main() -> None:
    """Print one row for each size."""
    from tests.bench import hand_over  # The clusters find ``fill`` by this name, and not in ``__main__``.

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("megabytes", type=int, nargs="*", default=[0, 0, 0, 100, 200], help="the state's sizes, rising")
    sizes = parser.parse_args().megabytes
    with tempfile.TemporaryDirectory() as directory, s3_server(Path(directory)) as server:
        settings = {"CONCOORD_ARCHIVE": server.url, "AWS_ENDPOINT_URL": _delayed(os.environ["AWS_ENDPOINT_URL"])}
        with contextlib.closing(Side(**settings)) as owner, contextlib.closing(Side(**settings)) as guest:
            assert owner(sides.count) == guest(sides.count) == 0
            for turn, megabytes in enumerate(sizes):
                owner(hand_over.fill, megabytes)
                time.sleep(3 + megabytes / 10)  # The snapshots that are due after the filling are not a part of it.
                pause_s = _measure(owner, guest, f"{directory}/stop-{turn}")
                print(f"hand-over with {megabytes:4} MB of state: pause {pause_s:.2f} s", flush=True)
                owner, guest = guest, owner  # noqa: PLW2901


if __name__ == "__main__":
    main()
