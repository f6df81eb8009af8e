"""The members' processes: ``acceptor``, ``replica`` and ``registry``.

A role connects the pure logic of ``paxos`` to sockets, timers and the disk. It does not use Ray, so that the simulator
can run it. **The Ray actors around the roles are in** ``on_ray.cluster.actors``.

Every role has these:

- ``messaging``: its connections and ticks, and the directory of members.
- ``process``: the priority and memory of its process, and fail-stop behaviour.
- ``persistence``: when it writes to ``storage``.
- ``telemetry``: its metrics and events.

A replica also has these:

- ``replication``: its pure core, with batches, reads and leases on top of consensus.
- ``supervision``: the child process that runs the ``executor``, and therefore all user code.
"""
