"""The replicated state machine: sessions, calls, objects and snapshots, the same on every replica.

Other docstrings cite the rules below by number ("Rule R2"). The rules of consensus are in ``paxos``.

Sessions:

- R1. A session is opened in the log, and a command of an unknown or ended session never executes. The record of what
  the session executed may be gone, so a late retry might execute a second time.
- R2. Session and seq identify a command. It executes once, however often and to whichever leader it is sent, and every
  copy gets the recorded reply. If Ray retries the user's task, the calls of the retry are new ones.
- R3. The leader ends a silent session through the log, which has no effect if the session logged anything that the
  leader had not seen. After a pause of its own a leader first restarts all leases: the silence was its own.
- R4. When a session ends, its calls that wait for the loss of a lock are answered first, then its other waiting calls
  are cancelled, and only then is released what it held. Otherwise it could be granted something again.
- R5. An owner is a thread of a session, with its asyncio task and Ray task if there are any. What a Ray task holds is
  released when the task ends, because Ray reuses processes: the next task must not enter the locks of the last.

Exactly once:

- R6. Replies are acknowledged one by one, not up to a highest seq: one waiting ``acquire`` would keep all later replies
  for hours. A command that arrives again after its reply was acknowledged ends with ``OutcomeUnknown``.
- R7. A cancellation is a command in the log. A waiting call leaves its queue, a call that has not executed never will,
  and a grant whose reply is not acknowledged is given back. Any other effect stays.
- R8. Replicas do not share who waits for which reply, so clients send unanswered calls again after a change of leader.
  A waiting call keeps its place in the queue. Calls that were in flight together may execute in another order.
- R9. A call ends with ``QuorumLost`` only if it was never sent to a leader, so that a retry is safe. If it may have
  executed, it ends with ``OutcomeUnknown``.
- R10. What a method changed before it raised stays changed, on every replica alike, as with a local object. An
  executor that runs out of memory, or lacks a library, stops instead of answering, because the others may not.

Reads and time:

- R11. A leader serves a read only after a majority of acceptors has confirmed its ballot in a round that began after
  the read arrived, and after it has applied every slot that it had adopted or learned when the round began. There is no
  leader lease: safety needs no clock.
- R12. A leader that has proposed a stop-sign confirms no reads, because the next epoch may decide without it.
- R13. The time of the state machine moves only by stamps in the log, and never back, so that a timeout has the same
  outcome on every replica. Wall time (``concoord.now()``) is stamped too, and drives no timer.

Snapshots:

- R14. A snapshot has one pickle for each group of objects, so that what they share stays shared, such as the lock of
  two conditions, and each group can be loaded, or fail, alone. Sessions, timers and code are stored apart from these.
- R15. Followers take the regular snapshots. The leader takes them too only while fewer than two others are present.
- R16. Replicas compare digests of values, not of pickles, which may differ for equal values. A replica that a majority
  of all contradicts goes on from a snapshot of theirs. Without a majority the objects that differ are quarantined.

Waiting calls:

- R17. A waiting call leaves its queue in the same step that answers or cancels it, so that nothing is granted to a
  call that is gone. Queues are in log order, so every replica wakes the same call.
- R18. After each command, waiting ``@when`` calls whose guards hold execute in order of arrival, until no guard holds.
  Guards change nothing. One that raises answers its caller with the error.
- R19. Fencing tokens come from one counter for the whole ensemble, which starts higher after each recovery. They never
  repeat or fall, even if a lock is deleted and created again.

Faults of user code:

- R20. User code runs only in the executor process. A crash, a hang or a missing library decides nothing: the replica
  rolls back to the start of that slot, and waits.
- R21. Only a verdict in the log skips an entry or quarantines an object. It names an earlier slot and entry, and holds
  from there on every replica. A leader proposes none while it knows a replica that has survived the slot, and executes
  nothing before it has learned the verdicts of earlier leaders.
- R22. A verdict says which of the skipped calls may have been answered. If the log shows that a leader has executed
  them, they are kept, and run when the object is resumed. Else the error names the slots in doubt.
- R23. A replica that has executed what a verdict skips rolls back; if it cannot, it takes another's snapshot before it
  leads. Only if no other replica leads does its own state become the ensemble's, and the object's error says so.
- R24. A replay may run under other libraries. So batches say which earlier calls raised on the leader, and one that
  raises only in a replay is a fault. With objects of users' classes, slots are dropped as soon as snapshots have them.
"""
