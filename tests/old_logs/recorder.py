"""A pytest plugin that records the longest log of each test, in whichever release is imported.

It appends pickles of (test, ensemble, settings, steps) to the file ``$RECORDED_LOGS``. A step is a snapshot to restore,
or (slot, value, fault records).
"""

import os
import pickle
import time

import msgspec
import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine

MAX_STEPS = 400
MAX_BYTES = 1 << 20
MAX_TIMEOUTS_IN_A_ROW = 10

_encode = msgspec.msgpack.encode
_init, _apply_batch, _restore = StateMachine.__init__, StateMachine.apply_batch, StateMachine.restore
_logs = {}
#: The machines that a test's timeout has stopped within a slot. Their later slots would follow a gap.
_interrupted = set()
_timed_out = []


def init(machine, ensemble, config=None, **options):
    _init(machine, ensemble, config, **options)
    _logs[machine] = ensemble, _encode(machine._config), []


def record(machine, step):
    if machine in _logs and machine not in _interrupted and len(steps := _logs[machine][-1]) < MAX_STEPS:
        steps.append(step)


def apply_batch(machine, slot, batch, fault_records=()):
    try:
        _apply_batch(machine, slot, batch, fault_records)
    except BaseException:
        _interrupted.add(machine)
        raise
    record(machine, (slot, _encode(batch), _encode(fault_records)))


def restore(machine, data, *arguments, **options):
    _restore(machine, data, *arguments, **options)
    record(machine, bytes(data))


StateMachine.__init__, StateMachine.apply_batch, StateMachine.restore = init, apply_batch, restore


@pytest.fixture(autouse=True)
def recorded(request):
    _logs.clear()
    _interrupted.clear()
    yield
    log = max(_logs.values(), key=lambda log: len(log[-1]), default=None)
    if log is not None and len(log[-1]) > 2 and len(data := pickle.dumps((request.node.nodeid, *log))) <= MAX_BYTES:
        with open(os.environ["RECORDED_LOGS"], "ab") as file:
            file.write(data)


@pytest.fixture(autouse=True)
def replaced_if_stuck(request):
    """End a process whose tests all time out, as after a timeout within an import. xdist goes on in a new one."""
    if len(_timed_out) == MAX_TIMEOUTS_IN_A_ROW:
        os._exit(1)
    start = time.monotonic()
    yield
    if time.monotonic() - start >= request.config.getoption("timeout"):
        _timed_out.append(request.node.nodeid)
    else:
        _timed_out.clear()
