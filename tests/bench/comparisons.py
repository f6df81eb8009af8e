"""Measure the share of an executor's time that comparing the replicas takes, for an object that is called all the time.

That is the CPU time of a comparison, divided by the pause that it earns. It needs no Ray, so it also runs by itself:
``python -m tests.bench.comparisons``. The states of libraries that are not installed are left out.
"""

from __future__ import annotations

import datetime as dt
import decimal
import importlib
import importlib.util
import time
import uuid
from collections.abc import Callable
from typing import Any

from concoord_ray.protocol.batches import Batch
from tests.bench.measure import Row
from tests.executor.state_machine.log import Log, calling

_TARGET_PERCENT = 5
_COMPARISONS = 20
_NOON = dt.datetime(2026, 1, 1, 12, tzinfo=dt.timezone.utc)


class Server:
    """An object of which a call changes next to nothing."""

    def __init__(self) -> None:
        self.state: Any = None
        self.n_calls = 0

    def touch(self) -> None:
        """Make the object due for a comparison."""
        self.n_calls += 1


def _columns(n_columns: int, n_rows: int) -> dict[str, list[Any]]:
    kinds: list[list[Any]] = [list(range(n_rows)), [f"row {n}" for n in range(n_rows)], [0.5] * n_rows]
    return {f"column {n}": kinds[n % len(kinds)] for n in range(n_columns)}


def _network(torch: Any) -> Any:
    network = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(20)))
    optimizer = torch.optim.Adam(network.parameters())
    network(torch.ones(16)).sum().backward()
    optimizer.step()
    return network, optimizer


def _orders(pydantic: Any) -> Any:
    order = pydantic.create_model("Order", id=int, name=str, tags=list[str])
    return [order(id=n, name=f"row {n}", tags=["a"]) for n in range(500)]


#: Each state's name, the module that it needs, and a function that makes it from that module.
_STATES: list[tuple[str, str, Callable[[Any], Any]]] = [
    ("200 floats", "math", lambda _: [n / 7 for n in range(200)]),
    ("1,000 dicts", "math", lambda _: [{"id": n, "name": f"row {n}"} for n in range(1000)]),
    ("500 times with a zone", "math", lambda _: [_NOON + dt.timedelta(n) for n in range(500)]),
    ("a set of 500 dates", "math", lambda _: {_NOON.date() + dt.timedelta(n) for n in range(500)}),
    ("500 decimals and UUIDs", "math", lambda _: {uuid.UUID(int=n): decimal.Decimal(n) for n in range(500)}),
    ("500 pydantic models", "pydantic", _orders),
    ("10 arrays of 16 by 16", "numpy", lambda np: [np.ones((16, 16)) for _ in range(10)]),
    ("200 arrays of 16 by 16", "numpy", lambda np: {f"layer {n}": np.ones((16, 16)) for n in range(200)}),
    ("an array of 8 MB", "numpy", lambda np: np.ones((1000, 1000)).T),
    ("1,000 NumPy scalars", "numpy", lambda np: list(np.ones(1000))),
    ("100 masked arrays", "numpy", lambda np: [np.ma.array([1.0, 2.0], mask=[0, 1]) for _ in range(100)]),
    ("a pandas table of 3 columns", "pandas", lambda pd: pd.DataFrame(_columns(3, 100))),
    ("a pandas table of 100 columns", "pandas", lambda pd: pd.DataFrame(_columns(100, 10))),
    ("100 pandas tables", "pandas", lambda pd: [pd.DataFrame(_columns(3, 10)) for _ in range(100)]),
    ("100 series by date", "pandas", lambda pd: [pd.Series(1.0, pd.date_range(_NOON, periods=9)) for _ in range(100)]),
    ("500 pandas timestamps", "pandas", lambda pd: list(pd.date_range(_NOON, periods=500))),
    ("100 pyarrow tables", "pyarrow", lambda pa: [pa.table(_columns(3, 10)) for _ in range(100)]),
    ("100 polars tables", "polars", lambda pl: [pl.DataFrame(_columns(3, 10)) for _ in range(100)]),
    ("a tensor", "torch", lambda torch: torch.ones(16, 16)),
    ("90 tensors of 16 by 16", "torch", lambda torch: {f"layer {n}": torch.ones(16, 16) for n in range(90)}),
    ("a network with its optimizer", "torch", _network),
    ("a random forest", "sklearn.ensemble", lambda sk: sk.RandomForestClassifier(20).fit([[0], [1]], [0, 1])),
]


def comparisons() -> list[Row]:
    """Measure each kind of state."""
    found = []
    for name, module, make in _STATES:
        if importlib.util.find_spec(module.partition(".")[0]) is not None:
            percent = 100 * _share_of_time(make(importlib.import_module(module)))
            found.append(Row.of_count(f"% of the time in comparisons, {name}", round(percent, 1), _TARGET_PERCENT))
    return found


def _share_of_time(state: Any) -> float:
    log = Log()
    client = log.open()
    server = client.create(Server)
    machine, _ = log.machines
    machine.objects[server].instance.state = state
    took_ns, paused_ns = [], []
    for _ in range(1 + _COMPARISONS):
        touch = client.entry(calling(server, "touch"))
        machine.apply_batch(machine.next_slot, Batch(log.time_ns, log.time_ns, (touch,)))
        began_ns = time.thread_time_ns()
        machine.apply_batch(machine.next_slot, Batch(log.time_ns, log.time_ns, (), compares=True))
        took_ns.append(time.thread_time_ns() - began_ns)
        paused_ns.append(machine.state.comparisons.paused_until_ns - log.time_ns)
    return sum(took_ns[1:]) / sum(paused_ns[1:])  # The first may have imported something.


if __name__ == "__main__":
    for row in comparisons():
        print(f"{row.measure:75} {row.ratio:g}{'' if row.is_met else ': missed'}")
