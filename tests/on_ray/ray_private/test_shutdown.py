"""After ``ray.shutdown``, a request of a background thread fails, and only the program itself starts a new Ray."""

from __future__ import annotations

import importlib
import pickle

import pytest
import ray

from tests.integration.drivers import Drivers

#: Makes a request on each kind of thread that may still be running then, such as one that has waited for the GCS.
ASKING = """
import asyncio, atexit, queue, threading
import ray
from concoord_ray.client.client_thread import Client
from concoord_ray.interpreter.background import in_background
from concoord_ray.on_ray.caller import ensemble_connection, received_handles
from concoord_ray.paxos.messages import Role
from tests.support.roles import NoDiscovery, boot

answers = queue.Queue()

def init():
    raise LookupError

def ask(*_):
    try:
        ray.get_actor("registry")
    except Exception as error:
        answers.put(type(error).__name__)
        return error

def attach(*_):
    raise ask()

def ask_on_each_thread():
    client.on_loop(ask)
    client.off_loop(ask)
    asyncio.run_coroutine_threadsafe(asyncio.to_thread(ask), client._loop)
    print(*{answers.get(timeout=20) for _ in range(3)})

ray.init = init
threading.excepthook = print
received_handles.find_connection = attach
client = Client(boot(Role.CLIENT), NoDiscovery(), "a test")
client.start()
in_background(ask)
received_handles._register_at_once(None, "default", "")
print(*{answers.get(timeout=20) for _ in range(2)})
ask_on_each_thread()
ask()
print(answers.get(timeout=20))
atexit.register(ask_on_each_thread)
"""


def test_no_background_thread_starts_a_new_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_ENABLE_AUTO_CONNECT", raising=False)
    with Drivers("") as drivers:
        answers = drivers.run(ASKING, connect=False)
    assert answers == ["RaySystemError", "RaySystemError", "LookupError", "RaySystemError"]


@pytest.mark.parametrize("name", sorted(ray.AUTO_INIT_APIS))
def test_rays_functions_can_still_be_pickled(name: str) -> None:
    """As for a task whose module has ``from ray import get``."""
    importlib.import_module("concoord_ray.on_ray.caller.ensemble_connection")
    pickled = ray.cloudpickle.dumps(getattr(ray, name))
    assert b"concoord" not in pickled
    assert pickle.loads(pickled).__name__ == name
