"""Deploy a Ray Serve application four times under traffic. Needs ``pip install "ray[serve]"``.

The releases change a price, edit a stored class, migrate the state, and revert to the first code. Each replica of the
application upgrades the shared ledger when it starts. ``release=`` tells the revert from an old replica that restarts.
"""

import importlib
import os
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ray
from ray import serve

import concoord_ray as concoord

# The module ``billing`` of each release. In your project, these are commits.
FIRST = """
from __future__ import annotations
from dataclasses import dataclass
import concoord_ray as concoord

PRICE = 10

@dataclass
class Usage:
    tokens: int
    def units(self) -> int:
        return self.tokens // 100

@concoord.replicated
class Ledger:
    def __init__(self):
        self.usages = []
    def bill(self, usage: Usage) -> int:
        self.usages.append(usage)
        return PRICE * usage.units()

migrate = None
"""
CHEAPER = FIRST.replace("PRICE = 10", "PRICE = 7")
ROUNDED_UP = CHEAPER.replace("self.tokens // 100", "(self.tokens + 99) // 100")
COUNTING = (
    ROUNDED_UP.replace("self.usages = []", "self.usages, self.tokens = [], 0")
    .replace("self.usages.append(usage)", "self.usages.append(usage); self.tokens += usage.tokens")
    .replace("migrate = None", "def migrate(ledger): ledger.tokens = sum(usage.tokens for usage in ledger.usages)")
)
SOURCES = {1: FIRST, 2: CHEAPER, 3: ROUNDED_UP, 4: COUNTING, 5: FIRST}
TOKENS = 150
BILLS = {1: 10, 2: 7, 3: 14, 4: 14, 5: 10}  # What each release charges for that many tokens.


@serve.deployment(ray_actor_options={"num_cpus": 0}, health_check_period_s=1, graceful_shutdown_wait_loop_s=0.5)
class Api:
    def __init__(self, release: int, ensemble: str) -> None:
        with tempfile.TemporaryDirectory() as folder:  # This stands in for the release's container image.
            Path(folder, "billing.py").write_text(SOURCES[release], encoding="utf-8")
            sys.path.insert(0, folder)
            self.billing = billing = importlib.import_module("billing")

            ledger = billing.Ledger.options(name="ledger", get_if_exists=True, ensemble=ensemble).remote()
            self.ledger = concoord.upgrade(ledger, billing.Ledger, billing.migrate, release=release)

    async def bill(self, tokens: int) -> int:
        return await self.ledger.bill.aio(self.billing.Usage(tokens))

    def crash(self) -> None:
        os._exit(1)


def deploy(release: int, name: str = "api") -> serve.handle.DeploymentHandle:
    application = Api.bind(release, ensemble.name)
    return serve.run(application, name=name, route_prefix=None, logging_config={"enable_access_log": False})


def send_requests() -> list[bool]:
    """Return for each request whether it was billed by a release that was live at the time."""
    are_right = []
    while not stop.wait(0.05):
        oldest = live[0]
        amount = api.bill.remote(TOKENS).result()
        are_right.append(amount in {BILLS[release] for release in range(oldest, live[-1] + 1)})
    return are_right


def restart_old_replica() -> int:
    """Crash the replica that still has the first release, and return its first bill after Serve has restarted it."""
    try:
        straggler.crash.remote().result()
    except ray.exceptions.RayActorError:
        print("an old replica has crashed")
    return straggler.bill.remote(TOKENS).result(timeout_s=200)


ensemble = concoord.init()
serve.start(proxy_location="Disabled")
api, straggler = deploy(1), deploy(1, name="straggler")
live, stop = [1], threading.Event()
with ThreadPoolExecutor(1) as pool:
    traffic = pool.submit(send_requests)
    try:
        for release in (2, 3, 4, 5):
            live.append(release)
            deploy(release)
            del live[0]
            print(f"release {concoord.inspect('ledger').release} bills {api.bill.remote(TOKENS).result()}")
            if release == 3:
                print(f"the restarted replica of release 1 bills {restart_old_replica()}")
            time.sleep(1)
    finally:
        stop.set()
print(f"{len(traffic.result())} requests, each billed by a live release: {all(traffic.result())}")
serve.shutdown()
