"""The things that a replicated method can use: its call, time, random numbers, wait queues, timers and decorators.

``coroutines`` runs async methods so that a snapshot can hold them. ``pickling`` turns users' values and classes into
bytes, in executors and in callers.

A call that has to wait is parked in a queue of ``waiting``, and ``last_act`` keeps its method from going on meanwhile.

**Time** comes from the log:

1. A primitive, or a user's ``call_later`` (``timer``), puts an **alarm** into the heap that also has the calls'
   timeouts.
2. When the first is due by its own monotonic clock, the leader proposes an empty slot with that time
   (``replication.proposing``).
3. Every replica rings the alarm in that slot. There ``RateLimiter`` grants, ``Map`` drops expired items, ``WorkQueue``
   takes deliveries back, and a grant's ``ttl`` ends (``objects.expiries``).

Every duration is measured in this **ensemble time**. Wall time is only a label, which may jump either way
(``protocol.clocks``). ``telemetry.replica_telemetry`` reports a jump, and the archive records it
(``archive.timeline``), so that ``archive.point_in_time`` finds the one state of a moment or refuses.
"""
