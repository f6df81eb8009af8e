"""Count the bytecodes that each role executes for one call. Unlike times, these are the same on a busy machine.

The shipped roles run over real connections, with real executors, and without Ray. Their clock stands still during the
calls, so heartbeats and ticks are not counted. Nor are followers: they learn of many slots at once, after the answer.

``python -m tests.bench.bytecodes`` prints the counts, and with ``--write`` stores them in ``bytecodes.json``. A commit
that raises a count says why.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import contextvars
import itertools
import json
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from concoord_ray.client import fast_path, pacing
from concoord_ray.objects.locks import Lock
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Call
from concoord_ray.roles.supervision import executor_process
from concoord_ray.runtime.methods import readonly
from tests.bench import bytecode_counter
from tests.executor.state_machine.log import calling
from tests.support.members import PATIENCE_S, Members

#: Each version of Python compiles to other bytecodes.
PYTHON = (3, 11)
RECORDED = Path(__file__).with_name("bytecodes.json")
_ROLES = ("caller", "leader", "acceptor", "executor")
_SAMPLES = 8
_BURST = 30
#: The members are done with a call when no counter has moved for this long.
_QUIET_S = 0.01

#: The counter of the member whose code runs. asyncio passes it on to all callbacks and tasks that the member makes.
_running: contextvars.ContextVar[memoryview | None] = contextvars.ContextVar("running", default=None)

Counts = dict[str, int]


class Tally:
    """A user's class."""

    def __init__(self) -> None:
        self.total = 0

    def add(self, amount: int) -> int:
        """Change the state."""
        self.total += amount
        return self.total

    @readonly
    def get(self) -> int:
        """Read the state."""
        return self.total


class Mailbox:
    """A user's class with a method that is suspended."""

    def __init__(self) -> None:
        self.letters: asyncio.Queue[int] = asyncio.Queue()

    async def get(self) -> int:
        """Wait for a letter."""
        return await self.letters.get()

    async def put(self, letter: int) -> None:
        """Wake the call that waits."""
        await self.letters.put(letter)


class _CountedMembers(Members):
    """An ensemble of the default size, with a counter for each member, each executor and the calling thread."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._caller = bytecode_counter.new_counter(str(directory / "caller"))
        self._counters: dict[Role, list[memoryview]] = {}
        # With the cost of counting, a busy machine could otherwise elect another leader.
        super().__init__(acceptors=3, replicas=3, election_timeout_s=2.0)
        self._run(self._begin_counting())

    def start(self, role: Role, index: int) -> None:
        counter = bytecode_counter.new_counter(str(self._directory / f"{role.name}{index}"))
        self._counters.setdefault(role, []).append(counter)
        context = contextvars.copy_context()
        context.run(_running.set, counter)
        context.run(super().start, role, index)

    async def _begin_counting(self) -> None:
        bytecode_counter.count_in_this_thread(_running.get)

    def count(self, call: Callable[[], object]) -> Counts:
        """Make a call, and return what each role has executed for it."""
        executors = [bytecode_counter.new_counter(str(path)) for path in self._directory.glob("[0-9]*")]
        groups = [[self._caller], self._counters[Role.REPLICA], self._counters[Role.ACCEPTOR], executors]
        before = self._read_when_quiet(groups)
        bytecode_counter.count_in_this_thread(lambda: self._caller)
        try:
            call()
        finally:
            sys.settrace(None)
        after = self._read_when_quiet(groups)
        # Of each group, the busiest counts: of the replicas, that is the leader.
        return {
            role: max(new - old for old, new in zip(olds, news, strict=True))
            for role, olds, news in zip(_ROLES, before, after, strict=True)
        }

    def call_together(self, calls: list[Call]) -> None:
        """Send calls in one frame, and wait for their results. The caller's count leaves out the client's thread."""
        counting = sys.gettrace()
        sys.settrace(None)  # The bytecodes of a wait depend on which thread comes first.
        is_held = threading.Event()
        may_send = threading.Event()

        def hold() -> None:
            is_held.set()
            may_send.wait(PATIENCE_S)

        self.client.on_loop(hold)
        assert is_held.wait(PATIENCE_S)
        sys.settrace(counting)
        futures = [self.client.submit(call) for call in calls]
        sys.settrace(None)
        may_send.set()
        for future in futures:
            future.result(PATIENCE_S)

    def _read_when_quiet(self, groups: list[list[memoryview]]) -> list[list[int]]:
        give_up_s = time.perf_counter() + PATIENCE_S
        last = None
        while (now := [[counter[0] for counter in group] for group in groups]) != last:
            assert time.perf_counter() < give_up_s, "the members do not come to rest"
            last = now
            time.sleep(_QUIET_S)
            self._run(asyncio.sleep(0))  # The members' thread has had a CPU.
        return now


@contextlib.contextmanager
def _counted_members() -> Iterator[_CountedMembers]:
    with tempfile.TemporaryDirectory(prefix="concoord-bytecodes-") as directory:
        counting = (
            f"import runpy; runpy.run_path({bytecode_counter.__file__!r})['count_in_this_process']({directory!r})"
        )
        setup, _, main = executor_process._PROGRAM.rpartition("; ")
        with (
            patch.object(executor_process, "_PROGRAM", f"{setup}; {counting}; {main}"),
            patch.object(fast_path, "REPLY_TIMEOUT_S", 0.9),  # Or a busy machine would send calls the slow way.
            patch.object(pacing, "_MIN_CALLS", pacing._MAX_CALLS),  # As in a loop whose calls have proved quick.
            contextlib.closing(_CountedMembers(Path(directory))) as members,
        ):
            plan = SimpleNamespace(name=members.name, ensemble=members.ensemble)
            connection = SimpleNamespace(client=members.client, plan=plan)
            with patch("concoord_ray.on_ray.caller.handle.connection_to", lambda *_: connection):
                yield members


def _least(samples: list[Counts]) -> Counts:
    """Return each role's least count. The first calls also fill caches, and pay for the timers that were due."""
    return {role: min(sample[role] for sample in samples) for role in _ROLES}


def count_calls() -> dict[str, Counts]:
    """Return the bytecodes of the usual calls, by call and role."""
    with _counted_members() as members:
        tally_info = members.create(Tally, name="tally")
        mailbox_id = members.create(Mailbox, name="mailbox").object_id
        get_and_put = [calling(mailbox_id, "get"), calling(mailbox_id, "put", 1)]
        burst = [calling(tally_info.object_id, "add", 1)] * _BURST
        tally: Any = Handle(members.name, members.ensemble, tally_info)
        lock: Any = Handle(members.name, members.ensemble, members.create(Lock, name="lock"))
        calls: dict[str, Callable[[], object]] = {
            "write": lambda: tally.add(1),
            "read": lambda: tally.get(),  # noqa: PLW0108  # Finding the method is a part of the call.
            "acquire and release": lambda: (lock.acquire(), lock.release()),
            "suspension and wake-up": lambda: members.call_together(get_and_put),
            f"burst of {_BURST} writes": lambda: members.call_together(burst),
        }
        give_up_s = time.monotonic() + PATIENCE_S
        while members.client._fast_path.connection() is None:
            assert time.monotonic() < give_up_s, "the client has no fast path"
            tally.add(1)
        with patch("time.monotonic", itertools.repeat(time.monotonic()).__next__):
            return {name: _least([members.count(call) for _ in range(_SAMPLES)]) for name, call in calls.items()}


def main() -> None:
    """Print the counts, and store them if asked."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.bytecodes", description=__doc__)
    parser.add_argument("--write", action="store_true", help=f"store the counts in {RECORDED.name}")
    arguments = parser.parse_args()
    text = json.dumps(count_calls(), indent=2)
    print(text)
    if arguments.write:
        RECORDED.write_text(text + "\n")


if __name__ == "__main__":
    main()
