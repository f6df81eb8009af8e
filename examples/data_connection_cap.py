"""Let the tasks of Ray Data jobs open at most two database connections at once. Needs ``pip install "ray[data]"``."""

import sqlite3
import tempfile
import time
from contextlib import closing

import ray

import concoord_ray as concoord

connections = concoord.Semaphore.options(name="db-connections", get_if_exists=True).remote(2)


def store(batch, database):
    # A task that dies gives its permit back.
    with connections, closing(sqlite3.connect(database, timeout=60)) as db, db:
        opened = time.time()
        time.sleep(0.5)  # A slow query.
        db.execute("create table if not exists items (id primary key)")
        db.executemany("insert or ignore into items values (?)", [(int(each),) for each in batch["id"]])
        return {"rows": [len(batch["id"])], "opened": [opened], "closed": [time.time()]}


with tempfile.TemporaryDirectory() as folder:  # On a cluster this is your database server.
    items = ray.data.range(1000, override_num_blocks=20)
    uses = items.map_batches(store, fn_args=[f"{folder}/items.db"], batch_size=50, num_cpus=0.25).take_all()

most = max(sum(other["opened"] <= use["opened"] < other["closed"] for other in uses) for use in uses)
print(f"{sum(use['rows'] for use in uses)} rows stored over at most {most} connections")
