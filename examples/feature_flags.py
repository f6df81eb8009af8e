"""Keep a local copy of feature flags up to date by ``watch``, so that reading a flag costs no call."""

import contextlib
import time

import ray

import concoord_ray as concoord


@ray.remote(num_cpus=0)
class Shop:
    def __init__(self):
        self.flags = {}

    async def follow(self, flags):
        while True:
            with contextlib.suppress(concoord.HistoryLost, concoord.SessionExpired):  # After a long pause: start over.
                changes = await flags.watch.aio()  # First, so that no change after the next line is missed.
                self.flags = dict(await flags.items.aio())
                async for change in changes:
                    if change.deleted:
                        self.flags.pop(change.key, None)
                    else:
                        self.flags[change.key] = change.value

    async def price(self):
        return 100 - self.flags.get("discount", 0)


flags = concoord.Map.options(name="flags", get_if_exists=True).remote()
shop = Shop.remote()
shop.follow.remote(flags)


def wait_for_price(expected):
    while (price := ray.get(shop.price.remote())) != expected:
        time.sleep(0.1)
    print("price:", price)


flags["discount"] = 30
wait_for_price(70)
flags.set_ttl("discount", 3)  # The sale ends by itself.
wait_for_price(100)
