"""Give all workers one rate limit of the library ``limits``, without Redis. Needs ``pip install limits``."""

import threading
import time
from collections import Counter, defaultdict
from typing import Any

import limits
import ray
from limits.storage import MemoryStorage, Storage
from limits.strategies import MovingWindowRateLimiter

import concoord_ray as concoord
from concoord_ray.testing import Faults

LIMIT = limits.parse("300/hour")


@concoord.replicated
class LimitStorage(MemoryStorage):
    """``MemoryStorage`` drops old entries in a thread, which would make the replicas differ. Here each hit does so."""

    def __init__(self) -> None:
        self.__setstate__({"storage": Counter(), "expirations": {}, "events": {}})
        Storage.__init__(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, locks=defaultdict(threading.RLock), timer=None)

    def _MemoryStorage__schedule_expiry(self) -> None:  # noqa: N802
        self._MemoryStorage__expire_events()


@ray.remote
def send_requests(limiter: MovingWindowRateLimiter, n_requests: int) -> int:
    n_granted = 0
    for _ in range(n_requests):
        n_granted += limiter.hit(LIMIT, "api")
        time.sleep(0.02)
    return n_granted


if __name__ == "__main__":
    faults = Faults(concoord.init())
    limiter = MovingWindowRateLimiter(concoord.proxy(LimitStorage.remote(), MemoryStorage))
    faults.wait_ready()

    tasks = [send_requests.remote(limiter, 250) for _ in range(2)]
    while limiter.test(LIMIT, "api", cost=290) and not ray.wait(tasks, timeout=0)[0]:
        time.sleep(0.05)
    faults.kill_leader()
    print(f"the leader is killed with {limiter.get_window_stats(LIMIT, 'api').remaining} requests left")
    print(f"{sum(ray.get(tasks))} of 500 requests were granted, and the limit is {LIMIT}")
