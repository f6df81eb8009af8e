"""Train on a buffer of rollouts with a staleness limit, while workers and the trainer die and come back.

The weights live in files, and the buffer has only their version and path. Every replica would otherwise log and store
them, and a ``ray.put`` would be lost with the trainer that made it.
"""

import os
import tempfile
import time
from pathlib import Path

import ray

import concoord_ray as concoord
from concoord_ray.threadingobject import DMap

BATCH, MAX_STALENESS, STEPS = 4, 1, 6


@concoord.replicated
class RolloutBuffer:
    def __init__(self, path):
        self.version, self.path = 0, path
        self.ready = []  # The (version, rollout) pairs, oldest first.
        self.in_flight = DMap()  # With a plain dict, a dead worker would keep its place for ever.
        self.trained = []  # The staleness of each rollout that was trained on.

    def begin(self, worker):
        """Reserve a place, and return the weights. Return None if a new rollout would be too stale by its turn."""
        if len(self.ready) + len(self.in_flight) >= BATCH * (MAX_STALENESS + 1):
            return None
        self.in_flight.set(worker, self.version, ephemeral=True)  # It vanishes when the caller's task or process ends.
        return self.version, self.path

    def finish(self, worker, rollout):
        version = self.in_flight.pop(worker, None)  # None if the worker has hung for so long that it counted as dead.
        if version is not None and self.version - version <= MAX_STALENESS:
            self.ready.append((version, rollout))

    @concoord.readonly
    def sample(self):
        """Return the weights and the next batch, if any. Nothing is removed, so a dying trainer loses nothing."""
        batch = [rollout for _, rollout in self.ready[:BATCH]]
        return self.version, self.path, batch if len(batch) == BATCH else None

    def publish(self, version, path):
        """Consume the batch and switch to the new weights, in one step. A repeated or late call changes nothing."""
        if version == self.version + 1:
            self.trained += [self.version - made for made, _ in self.ready[:BATCH]]
            self.version, self.path = version, path
            self.ready = [(made, rollout) for made, rollout in self.ready[BATCH:] if version - made <= MAX_STALENESS]

    @concoord.readonly
    def report(self):
        return self.version, self.trained


def crash_once(crashes, who):
    if crashes.add_if_absent(who):
        print(f"{who} has crashed", flush=True)
        os._exit(1)


@ray.remote(num_cpus=0, max_retries=-1)
def work(name, buffer, gate, crashes):
    while buffer.sample()[0] < STEPS:
        with gate.read():  # No update runs meanwhile. A worker that dies leaves the gate.
            if (weights := buffer.begin(name)) is not None:
                version, path = weights
                if version >= 2:
                    crash_once(crashes, name)
                buffer.finish(name, int(Path(path).read_text()))  # Your environment's episode.
        time.sleep(0.05)


@ray.remote(num_cpus=0, max_retries=-1)
def train(folder, buffer, gate, crashes):
    while (sample := buffer.sample())[0] < STEPS:
        version, path, batch = sample
        if batch is None:
            time.sleep(0.05)
            continue
        new_path = f"{folder}/{version + 1}-{os.getpid()}"  # Each attempt has its own file, written before it is named.
        Path(new_path).write_text(str(int(Path(path).read_text()) + len(batch)))  # Your optimizer's step.
        with gate.write():  # Wait for the running rollouts, and hold new ones back, as while engines load weights.
            if version == 3:
                crash_once(crashes, "the trainer")
            buffer.publish(version + 1, new_path)


with tempfile.TemporaryDirectory() as folder:  # On a cluster this is a shared file system, or a bucket.
    Path(folder, "0").write_text("0")
    buffer = RolloutBuffer.remote(f"{folder}/0")
    shared = buffer, concoord.RWLock.remote(), concoord.Set.remote()
    ray.get([train.remote(folder, *shared), *(work.remote(f"worker {n}", *shared) for n in range(2))])
    version, trained = buffer.report()
    weights = Path(buffer.sample()[1]).read_text()
    print(
        f"version {version} has learnt from {weights} of {len(trained)} rollouts, at most {max(trained)} versions old"
    )
    print(f"crashes: {len(shared[2])}")
