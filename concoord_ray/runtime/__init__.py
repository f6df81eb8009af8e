"""The runtime of a replicated method: its call context, time, random numbers, wait queues, timers and decorators.

``coroutines`` runs async methods in a form that snapshots can store. ``pickling`` serializes users' values and classes,
both in executors and in callers. A call with plain arguments needs no pickler: it gets by with ``references`` to
replicated objects, ``ray_objects``, and ``packages``, which tells the user's code from a library's.

``context`` has the current call, which reaches the state machine through ``effects``. Locks and queues derive from
``primitives``. A call that has to wait is parked in a queue (``waiting``), and ``tail_calls`` ensures that its method
does not continue.

**Time** comes from the log:

1. A primitive, or a user's ``call_later`` (``timer``), adds an **alarm** to the heap that also holds call timeouts.
2. When the earliest deadline is due by the leader's monotonic clock, the leader proposes an empty slot with that
   timestamp (``replication.proposing``).
3. Every replica fires the alarm in that slot. That is when ``RateLimiter`` grants permits, ``Map`` drops expired items,
   ``WorkQueue`` revokes deliveries, and a grant's ``ttl`` expires (``objects.expiries``).

Every duration is measured in this **ensemble time**. Wall time is only a label, and may jump in either direction
(``protocol.clocks``). ``telemetry.replica_telemetry`` reports a jump, and the archive records it
(``archive.timeline``), so that ``archive.point_in_time`` either maps a timestamp to a unique state or refuses.
"""
