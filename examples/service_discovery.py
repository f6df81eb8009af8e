"""Servers enter their addresses into a ``Map``, and a router follows it. A server that dies is gone at once."""

import contextlib
import time

import ray

import concoord_ray as concoord


@ray.remote(num_cpus=0)
class Server:
    def __init__(self, services, name, address):
        services.set(f"web/{name}", address, ephemeral=True)  # No heartbeats: the entry ends with this process.


@ray.remote(num_cpus=0)
class Router:
    def __init__(self):
        self.addresses = {}

    async def follow(self, services):
        while True:
            with contextlib.suppress(concoord.HistoryLost, concoord.SessionExpired):  # After a long pause: start over.
                changes = await services.watch.aio(prefix="web/")  # First, so that no later change is missed.
                self.addresses = {key: value for key, value in await services.items.aio() if key.startswith("web/")}
                async for change in changes:
                    if change.deleted:
                        self.addresses.pop(change.key, None)
                    else:
                        self.addresses[change.key] = change.value

    async def routes(self):
        return sorted(self.addresses.values())


def wait_for_routes(count):
    while len(routes := ray.get(router.routes.remote())) != count:
        time.sleep(0.01)
    return routes


services = concoord.Map.options(name="services", get_if_exists=True).remote()
router = Router.remote()
router.follow.remote(services)
servers = [Server.remote(services, f"server-{n}", f"10.0.0.{n}:80") for n in (1, 2, 3)]
print("routes:", *wait_for_routes(3))

ray.kill(servers[1])
print("after the kill:", *wait_for_routes(2))
