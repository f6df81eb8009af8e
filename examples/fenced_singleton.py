"""Elect one of two actors to do a job, and let SQLite refuse the writes of a leader that was deposed."""

import sqlite3
import tempfile
import time

import ray

import concoord_ray as concoord


@ray.remote(num_cpus=0)
class Scheduler:
    def __init__(self, election, database):
        self.election, self.db = election, sqlite3.connect(database, timeout=60, isolation_level=None)
        self.db.execute("create table if not exists runs (token bigint, job text)")

    def campaign(self):
        self.token = self.election.campaign()  # Waits to lead. Each leader's token is higher than the last one's.

    def run(self, job):
        """Write, unless a later leader has written. Check and write are one statement."""
        fenced = "insert into runs select :token, :job where not exists (select 1 from runs where token > :token)"
        return self.db.execute(fenced, {"token": self.token, "job": job}).rowcount == 1


election = concoord.Election.options(name="scheduler", get_if_exists=True).remote()
with tempfile.TemporaryDirectory() as folder:
    first, second = (Scheduler.remote(election, f"{folder}/runs.db") for _ in range(2))
    ray.get(first.campaign.remote())
    elected = second.campaign.remote()
    print("the leader writes:", ray.get(first.run.remote("backup")))
    time.sleep(3)

    # The first loses its session, as after a long pause. It still believes that it leads.
    concoord.kill_session(election.leader().session)
    ray.get(elected)
    print("its successor writes:", ray.get(second.run.remote("report")))
    print("the deposed leader writes:", ray.get(first.run.remote("report")))
