"""A user's script that follows "Another version of Python": ``python moving.py old``, and then ``new``."""

# ruff: noqa: T201

import asyncio
import dataclasses
import subprocess
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray

import concoord_ray as concoord

SETTINGS = {"replicas": 1, "acceptors": 1, "timeout_s": 200}


@dataclasses.dataclass(frozen=True)
class Key:
    sku: str


@concoord.replicated
class Drawer:
    def __init__(self):
        self.coins = 0

    def add(self, coins):
        self.coins += coins
        return self.coins


@concoord.replicated
class Till:
    def __init__(self, drawer):
        self.drawer = drawer
        self.orders = asyncio.Queue()
        self.sweeper = asyncio.create_task(self._sweep())
        self.euros = 0

    async def _sweep(self):
        while True:
            self.euros = await self.drawer.add.remote(await self.orders.get())
            self.orders.task_done()

    async def pay(self, euros):
        self.orders.put_nowait(euros)
        await self.orders.join()
        return self.euros

    @concoord.readonly
    def get(self, currencies):
        return self.euros


def restart_sweeper(self):
    self.sweeper.cancel()
    self.sweeper = asyncio.create_task(self._sweep())


def python_of(item):
    return sys.version_info.minor


def shell(*arguments):
    command = [sys.executable, "-m", "concoord_ray", *arguments, "--address", ray.get_runtime_context().gcs_address]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout


def old():
    concoord.init(**SETTINGS)
    till = Till.options(name="till").remote(Drawer.remote())
    assert (till.pay(3), till.get(["EUR"])) == (3, 3)
    Drawer.options(name="spare").remote()
    concoord.Map.options(name="prices").remote().set(Key("tea"), 3)
    concoord.durable_map(python_of, [0], name="scores")
    shell("backup", "state.backup")


def new():
    concoord.recover(source="state.backup", **SETTINGS)
    with pytest.raises(concoord.Quarantined, match="in the script that defines that class"):
        concoord.get("prices").get(Key("tea"))
    assert concoord.upgrade("prices", concoord.Map).get(Key("tea")) == 3

    with pytest.raises(concoord.UpgradeRefused, match=r"not known to have had this migrate function.*force=True"):
        concoord.upgrade("spare", Drawer, migrate=lambda drawer: drawer.add(1))
    concoord.upgrade("spare", Drawer)
    with pytest.warns(concoord.EditedClassWarning, match="has cancelled"):
        till = concoord.upgrade("till", Till, migrate=restart_sweeper, force=True)
    (drawer,) = (each for each in concoord.status().quarantined if each.name is None)
    shell("upgrade", str(drawer.object_id), "-o", "moving.Drawer")
    assert [till.pay.options(timeout=60)(10) for _ in range(5)] == [13, 23, 33, 43, 53]

    warnings.simplefilter("error", concoord.EditedClassWarning)
    scores = ThreadPoolExecutor().submit(concoord.durable_map, python_of, [0, 1], name="scores")
    while concoord.inspect("scores").fault and not scores.done():
        time.sleep(0.2)
    shell("resume", "scores")
    print("scores", scores.result(120))


if __name__ == "__main__":
    ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False)
    globals()[sys.argv[1]]()
    concoord.shutdown()
