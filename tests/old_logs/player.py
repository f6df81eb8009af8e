"""Execute recorded logs with whichever release is imported: ``python player.py LOGS RESULTS [EARLIER_RESULTS]``.

Logs that take long or give large results are left out; or else those that ``EARLIER_RESULTS`` lacks.
"""

import contextlib
import logging
import os
import pickle
import sys
import time
import warnings
from pathlib import Path

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.protocol.version_compatibility import RELEASE

MAX_CPU_S = 0.1
MAX_RESULT_BYTES = 1 << 20


def logs_in(path):
    with open(path, "rb") as file, contextlib.suppress(EOFError):
        while True:
            yield pickle.load(file)


def play(ensemble, settings, steps):
    """Return the replies, the digests of users' replies, and the last snapshot; or the error that has ended the log."""
    config = msgspec.msgpack.decode(settings, type=Config)
    machine = StateMachine(ensemble, config, on_user_code=SANDBOX.seed_generators)
    replies, digests = [], []
    try:
        for step in steps:
            if isinstance(step, bytes):
                machine.restore(step)
                continue
            slot, value, faults = step
            # The recorded digests are those of a test, which has no sandbox.
            batch = replace(decode_batch(value), digests=())
            machine.apply_batch(slot, batch, msgspec.msgpack.decode(faults, type=list[FaultRecord]))
            applied = machine.take_applied()
            replies += [
                (slot, each.session, each.seq, each.outcome.name, bytes(each.payload)) for each in applied.replies
            ]
            digests += [(slot, each.by_object) for each in applied.digests if each.slot == slot and each.by_object]
        return replies, digests, bytes(machine.snapshot())
    except BaseException as error:  # The tests' methods raise anything.
        return f"{type(error).__name__}: {error}"


def main(logs, results, earlier=None):
    warnings.simplefilter("ignore")
    logging.disable()
    wanted = earlier and pickle.loads(Path(earlier).read_bytes())[1]
    played = {}
    with SANDBOX:
        for test, *log in logs_in(logs):
            if earlier and test not in wanted:
                continue
            started_s = time.process_time()
            result = play(*log)
            is_quick = time.process_time() - started_s <= MAX_CPU_S
            if earlier or (is_quick and len(pickle.dumps(result)) <= MAX_RESULT_BYTES):
                played[test] = result
    Path(results).write_bytes(pickle.dumps((RELEASE, played)))


if __name__ == "__main__":
    main(*sys.argv[1:])
    os._exit(0)  # The tests' objects have finalizers that crash or hang.
