"""A ``@readonly`` method that may change its object goes through the log, and no other does."""

from __future__ import annotations

import textwrap
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.api.objects.class_description import encode_for_ensemble
from concoord_ray.protocol.commands import MethodFlag, needs_log
from tests.executor.state_machine.log import Log, calling, creation, refused, result

MODULE = """
import collections, copy, heapq, json, random, subprocess
import numpy as np
from concoord_ray import readonly
class Shop:
    def _bump(self): self.n += 1
    def _total(self): return sum(self.rows)
    @property
    def size(self): return self._size
    @size.setter
    def size(self, size): self._size = size
    @readonly
    def read(self, key):
"""


def is_logged(body: str) -> bool:
    names: dict[str, Any] = {"__name__": __name__}
    exec(MODULE + textwrap.indent(body.replace(" | ", "\n"), " " * 8), names)
    return needs_log(encode_for_ensemble(concoord.replicated(names["Shop"])).methods["read"])


@pytest.mark.parametrize(
    "body",
    [
        "self.n += 1",
        "key, self.n = 1, 2",
        "del self.n",
        "self.counts[key.lower()] += 1",
        "self._bump()",
        "return self.free.pop()",
        "self.rows.sort()",
        "self.rows[1:] = key",
        "rows = self.rows; rows += [key]",
        "self.table.get(key).append(1)",
        "rows = [] if key else self.rows; rows.append(1)",
        "for row in sorted(self.rows): row.seen = True",
        "for row in [row for row in self.rows if row]: row['seen'] = True",
        "[row.clear() for row in self.rows]",
        "return next(self.serials)",
        "return heapq.heappop(self.heap)",
        "random.shuffle(self.rows)",
        "return self.dice.randint(1, 6)",
        "assert isinstance(self.tags, collections.defaultdict); return self.tags[key]",
        "self.saves.append(key); json.dump(self.rows, key)",
        "self._bump(); json.dump(self.rows, key)",
    ],
)
def test_a_read_that_may_write_is_logged(body: str) -> None:
    assert is_logged(body)


@pytest.mark.parametrize(
    "body",
    [
        "return self.rows[key], self.table.get(key), self._total(), self.size",
        "total = self.n; total += self.m * 2; return total",
        "found = [] | for row in self.rows: |  if row: found.append(row) | return found",
        "groups = {} | for row in self.rows: groups.setdefault(row, []).append(row)",
        "groups = collections.defaultdict(list) | for row in self.rows: groups[row].append(row)",
        "rows = list(self.rows); rows.sort(); rows = self.rows[:]; rows.pop(); rows = self.rows.copy(); rows.pop()",
        "rows = [row for row in self.rows]; rows.reverse(); table = {'a': self.n}; table[key] = 1",
        "state = copy.deepcopy(self.table); state[key].append(1)",
        "return next(iter(self.rows)), next((row for row in self.rows if row), None)",
        "return np.append(self.rows, 1), np.random.normal(), random.choice(self.rows)",
        "report = Exception(self.n); report.total = 1",
        "state = self._total(); state['version'] = 1; json.dump(state, key)",
        "lines = subprocess.run(key).stdout.splitlines(); lines.pop()",
    ],
)
def test_another_read_is_not(body: str) -> None:
    assert not is_logged(body)


@pytest.mark.parametrize(("lookup", "expected"), [("self.rows.move_to_end(key)", True), ("self.rows.get(key)", False)])
def test_a_lookup_is_logged_if_the_users_getitem_changes_a_value(lookup: str, *, expected: bool) -> None:
    names: dict[str, Any] = {"__name__": __name__}
    exec(f"{MODULE}        return self[key]\n    def __getitem__(self, key): return {lookup}", names)
    assert needs_log(encode_for_ensemble(concoord.replicated(names["Shop"])).methods["read"]) is expected


@dataclass
class Guest:
    name: str


class Tickets:
    def __init__(self) -> None:
        self.guests: list[Any] = []

    @concoord.readonly
    def issue(self, guest: Any) -> int:
        self.guests.append(guest)
        return len(self.guests)


def test_every_replica_has_the_change_even_if_the_caller_sends_a_read() -> None:
    client = Log().open()
    tickets = result(client.ask(replace(creation(Tickets), methods=encode_for_ensemble(Tickets).methods))).object_id
    assert refused(client.read(tickets, "issue", "Ada")) == "ProtocolViolation"
    logged = replace(calling(tickets, "issue", "Ada"), was_read=True)
    assert [result(client.ask(logged)) for _ in range(2)] == [1, 2]


class Hook:
    def call(self, client: Any, body: dict[str, int]) -> Any:
        return client.post(body)


def publish(client: Any, body: dict[str, int]) -> Any:
    return Hook().call(client, body)


class Echo:
    def post(self, body: dict[str, int]) -> dict[str, int]:
        return body


class Exporter:
    def _summary(self) -> dict[str, int]:
        return {}

    @concoord.readonly
    def issue(self, client: Any) -> Any:
        body = self._summary()
        body["version"] = 1
        return publish(client, body)


def test_a_stored_read_is_logged_unless_every_replica_would_then_do_its_io() -> None:
    client = Log().open()
    stored = {"issue": int(MethodFlag.READONLY | MethodFlag.MAY_CHANGE)}  # As 1.0.0rc4 flags both methods.
    tickets, exporter = (
        result(client.ask(replace(creation(cls), methods=stored))).object_id for cls in (Tickets, Exporter)
    )
    assert result(client.read(exporter, "issue", Echo())) == {"version": 1}
    assert not needs_log(stored["issue"])
    assert refused(client.read(tickets, "issue", "Ada")) == "ProtocolViolation"


def test_the_arguments_become_part_of_the_object() -> None:
    with concoord.testing.local(restart_every_call=True):
        tickets = concoord.replicated(type("Tickets", (Tickets,), {})).remote()
        assert [tickets.issue(Guest("Ada")), tickets.issue(concoord.Counter.remote(7))] == [1, 2]
        guest, counter = concoord.proxy(tickets, Tickets).guests
        assert (guest, counter.increment()) == (Guest("Ada"), 8)
