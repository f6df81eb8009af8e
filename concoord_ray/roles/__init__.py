"""The members' processes: ``acceptor``, ``replica`` and ``registry``.

A role connects the pure logic of ``paxos`` and ``replication`` to sockets, timers and the disk. Roles do not use Ray:
``cluster.actors`` runs each of them in an actor.

- Every role, and every client, has a ``messenger`` for its connections and ticks. ``wire`` lists all messages,
  ``member_directory`` says where the members are, and ``fail_stop`` ends a role at its first error.
- An acceptor with ``storage=`` syncs its votes through ``group_commit``.
- A replica's ``supervisor`` runs user code in an ``executor_process``. A ``watchdog`` stops code that hangs, and the
  executor then goes back to its ``rollback_point``. ``replay`` runs saved state under a supervisor too.
- A replica's snapshots are asked for by ``snapshot_requests``, taken by ``snapshot_fork``, and written by
  ``snapshot_store`` and ``archiver``.
- ``peer_sender`` and ``reply_queues`` keep a slow member or client from filling the sender's memory.
- ``replica_telemetry``, ``slow_log`` and ``limit_warnings`` only observe.
"""
