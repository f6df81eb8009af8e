"""The executor: the child process of a replica that runs the state machine, and with it all user code.

The replica runs consensus, the log and the leases, so these continue whatever user code does::

    replica (Ray actor) ── slots ──▶ executor ── fork, each second ──▶ standby
      consensus, log, watchdog       user code ── fork ──▶ takes a snapshot

``process`` is its main loop, whose ``handler`` passes each slot to the ``state_machine``. User code runs there in the
``sandbox``, and calls Ray and other objects through ``outgoing``. ``creation`` compares the arguments of constructors.

**A method that crashes or hangs** is handled like this:

1. Before user code runs, the executor writes slot, entry and object to shared memory (``protocol.execution_marker``).
2. The executor dies twice at one position, or its marker stands still for ``method_timeout_s``, or it uses too much
   memory (``memory_monitor``). The replica's ``supervisor`` promotes the standby, replays the log up to that slot, and
   waits.
3. If another replica has survived the slot, the fault is local: that replica leads, and the faulty replica restores its
   snapshot. Otherwise the leader proposes a fault record, "this object is quarantined from slot s, entry i"
   (``replication.quarantine_proposals``).
4. Each replica finds the fault record ahead in its log, and continues. ``quarantine.fault_records`` suspends the object
   just before that entry, in its last good state. A replica that is past the slot rolls back, or restores another
   replica's snapshot.

A fault in a comparison only disables the checks of that object (``state_machine.tables.abandoned_checks``). A fault in
unpickling the result of an outgoing call only fails that ref (``effects.outgoing_calls``).

A fault in a read or in a snapshot leads to a fault record too, which applies from the slot that carries it. Calls that
were answered before a restart, and fail in the replay, are retained for ``resume`` or ``upgrade``. A group whose state
cannot be saved, loaded or replayed is frozen as a whole (``quarantine.quarantine_modes``).

A method that is only slow is found by sampling the marker at each tick (``telemetry.slow_log``). The leader sends its
name to the clients, for the errors of calls that time out behind it. If the leader's executor is stuck in a slot that
another replica has passed, leadership is transferred to that replica (``replication.leadership_transfer``).

**A method whose resulting state diverges from the leader's** is found by the digests in the log
(``tables.divergence_checks``). The leader reports its object in the log (``replication.anti_entropy``), and the
follower restores the leader's snapshot (``replication.state_replacement``).
"""
