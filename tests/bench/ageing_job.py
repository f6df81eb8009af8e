"""One job of ``tests.bench.ageing``: ``python ageing_job.py NUMBER``. It leaves the user's state as it has found it.

The jobs take the kinds of work in turn. With a second argument, a job kills itself at ``perhaps_die``.
"""

import asyncio
import contextlib
import os
import signal
import sys

import ray

import concoord_ray as concoord

NUMBER = int(sys.argv[1])


def perhaps_die():
    if sys.argv[2:]:
        os.kill(os.getpid(), signal.SIGKILL)


def shared(cls, *args):
    return cls.options(name=cls.__name__, get_if_exists=True).remote(*args)


@concoord.replicated
class Account:
    def __init__(self, balance):
        self.balance = balance

    def deposit(self, amount):
        self.balance += amount


@ray.remote
def is_suspicious(cents):
    return cents > 500


@concoord.replicated
class Transfer:
    async def run(self, payer, payee, cents):
        if not await is_suspicious.remote(cents):
            await payer.deposit.remote(-cents)
            await payee.deposit.remote(cents)


@concoord.replicated
class Signal:
    #: Each job has another version of this class.
    edition = NUMBER

    def __init__(self):
        self.event = asyncio.Event()

    def send(self):
        self.event.set()
        self.event.clear()

    async def wait(self):
        await self.event.wait()


def hold_locks():
    shared(concoord.Map).set("server", NUMBER, ephemeral=True)
    shared(concoord.RateLimiter, 100).acquire()
    with shared(concoord.Semaphore, 4), shared(concoord.Lock):
        ray.get([shared(Account, 100).deposit.remote(amount) for amount in (10, -10)])
        perhaps_die()


def watch_flags():
    flags = shared(concoord.Map)
    changes = flags.watch()
    flags["flag"] = NUMBER
    next(changes)
    perhaps_die()


def work_through_queue():
    @ray.remote
    def consume(items, results):
        with contextlib.suppress(concoord.ShutDown):
            while True:
                with items.processing() as delivery:
                    results[delivery.item] = delivery.item**2

    items = concoord.WorkQueue.remote()
    items.put_many(range(20))
    items.shutdown()
    ray.get(consume.remote(items, concoord.Map.remote()))
    perhaps_die()


def move_money():
    accounts = Account.options(name="accounts").keyed(1000)
    transfers = Transfer.options(name="transfers", idle_ttl=10).keyed()
    moving = transfers[NUMBER].run.remote(accounts["alice"], accounts["bob"], 1)
    perhaps_die()
    ray.get(moving)


def wait_for_signal():
    own = Signal.remote()
    waiting = own.wait.remote()
    perhaps_die()
    own.send()
    ray.get(waiting)


def upgrade_class():
    with contextlib.suppress(concoord.ObjectExists):
        Signal.options(name="signal").remote()
    concoord.upgrade("signal", Signal).send()
    perhaps_die()


def run_map_again():
    concoord.durable_map(abs, range(3), name="ingest", redo=True, max_in_flight=1)
    perhaps_die()


def run_new_map():
    with contextlib.suppress(concoord.NoSuchObject):
        concoord.delete(f"night-{NUMBER - 2 * len(KINDS)}")
    concoord.durable_map(abs, range(3), name=f"night-{NUMBER}", max_in_flight=1)
    perhaps_die()


KINDS = (
    run_new_map,
    hold_locks,
    work_through_queue,
    wait_for_signal,
    run_map_again,
    move_money,
    upgrade_class,
    watch_flags,
)

ray.init()
KINDS[NUMBER % len(KINDS)]()
