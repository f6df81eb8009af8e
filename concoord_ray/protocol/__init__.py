"""The records and messages that clients, replicas and executors exchange, and the rules that all of them follow.

``net`` transports them between processes. Everything else here is free of I/O.

Other docstrings cite the rules below by number ("Rule R2"). The rules of consensus are in ``paxos``.

Sessions:

- R1. A session is opened in the log, and a command of an unknown or ended session never executes. That session's
  deduplication record may be gone, so a late retry might otherwise execute a second time.
- R2. Session and seq identify a command. It executes once, however often and to whichever leader it is sent, and every
  duplicate gets the cached reply. If Ray retries the user's task, the retried task makes new calls.
- R3. The leader expires a silent session by a command in the log. That command has no effect if the session logged
  anything that the leader had not seen. A leader whose own process has paused first restarts all leases, because it
  could not have received the clients' heartbeats.
- R4. When a session ends, its calls that wait for the loss of a lock are answered first, then its other waiting calls
  are cancelled, and only then are its locks and permits released. Otherwise a released lock or permit could be granted
  to a waiting call of the same session.
- R5. A caller is a thread of a session, with its asyncio task and Ray task if there are any. A Ray task's grants are
  released when the task ends, because Ray reuses processes: the next task must not inherit the previous task's locks.
  The end of a task cancels only those of its calls that wait for a grant, such as a lock. Its other calls, such as a
  ``put``, continue; if such a call later acquires a grant, the grant is released at once.

Exactly once:

- R6. Replies are acknowledged selectively, not cumulatively. Otherwise one waiting ``acquire`` could force the replicas
  to cache all later replies for hours. A command that arrives again after its reply was acknowledged ends with
  ``OutcomeUnknown``.
- R7. A cancellation is a command in the log. It removes a waiting call from its queue, stops a call that has not
  executed yet, and releases a grant whose reply is not acknowledged. Any other effect of the call remains. An async
  method propagates the cancellation to the calls that it has made and awaits (``runtime.coroutines.tasks``).
- R8. A caller's calls take effect in the order in which it made them. Only the leader knows which client waits for
  which reply, so clients retry unanswered calls after a change of leader. The log may then contain them in any order,
  as it may after ``Busy``. So an entry names its predecessors, and is executed only after them; a waiting call counts
  as executed, and keeps its position in the queue. The client orders its reads itself (``client.call_order``).
- R9. A call ends with ``QuorumLost`` only if it was never sent to a leader, so that a retry is safe. If it may have
  executed, it ends with ``OutcomeUnknown``.
- R10. The changes that a method made before it raised remain, on every replica alike, as with an ordinary Python
  object. An executor that runs out of memory, or is missing a library, stops instead of replying, because the other
  replicas may not have that problem.

Reads and time:

- R11. A leader serves a read only after a majority of acceptors has confirmed its ballot in a round that began after
  the read arrived, and after it has applied every slot that it had adopted or learned when the round began. There is no
  leader lease, so safety does not depend on clocks.
- R12. A leader that has proposed a stop-sign confirms no reads, because the next epoch may decide without it.
- R13. The time of the state machine advances only by timestamps in the log, and never goes back, so that a timeout has
  the same outcome on every replica. Wall time (``concoord.now()``) is logged too, but only as a label: it measures no
  duration, and follows the leader's clock back when that clock is corrected (``protocol.clocks``).

Snapshots:

- R14. A snapshot contains one pickle for each group: one object, or built-in locks and conditions that share state.
  Each group is saved and loaded, or fails, independently. Sessions, timers and code are stored apart from groups. A
  group that cannot be pickled is quarantined. From then on a snapshot is valid even without part of that group.
- R15. Followers take the regular snapshots. The leader takes them too while it has fewer than two followers.
  With ``storage=`` it always takes a few, because each replica's disk must restore the ensemble by itself.
- R16. Replicas compare digests of values, not of pickles, which may differ for equal values.

Waiting calls:

- R17. A waiting call leaves its queue in the same step that answers or cancels it, so that nothing is granted to a
  call that is gone. Queues are in log order, so every replica wakes the same call.
- R18. After each command, the tasks and callbacks that it has made ready run before the next command. They are deferred
  only if their object has used up its time slice, or is quarantined (``effects.async_calls``).
- R19. Fencing tokens come from one counter for the whole ensemble, which starts higher after each recovery
  (``fencing_tokens``). They never repeat or decrease, even if a lock is deleted and created again.

Faults of user code:

- R20. User code runs only in the executor process. A crash, a hang, memory exhaustion or a missing library does not by
  itself decide the call's outcome: the replica rolls back to the start of that slot, and waits.
- R21. Only a fault record in the log skips an entry or quarantines an object. It names an earlier slot and entry, and
  applies from there on every replica. A leader proposes no fault record while it knows of a replica that has executed
  that slot without a fault, unless that replica's state is wrong. A new leader executes nothing before it has learned
  the fault records of earlier leaders. A crash or hang quarantines only the object that was called, since the rollback
  has left it in a good state. A call that releases a grant, such as ``release``, still takes effect on a quarantined
  object: at once, or when the quarantine ends.
- R22. A fault record says which of the skipped calls may have been answered. If the log shows that a leader has
  executed them, they are retained, and run when the object is resumed or upgraded. Otherwise the error names the slots
  in doubt, and a constructor or an upgrade is simply rolled back.
- R23. A replica that has executed what a fault record skips rolls back; if it cannot, it restores another replica's
  snapshot before it leads. Its local state becomes authoritative only if no other replica leads, and the object's error
  then says so.
- R24. The log may be replayed with other versions of libraries than it first ran with. So batches record which earlier
  calls raised on the leader, and a call that raises only in a replay is a fault, unless the log reports that its object
  has diverged (Rule R26). A follower asks the leader for such a report. To keep replays short, snapshots also become
  due by age, and a graceful shutdown leaves a snapshot with nothing to replay.

Non-deterministic calls:

- R25. The leader puts digests of its replies into its next batch, or into a dedicated batch if no call follows. Soon
  after user code has run, it proposes a slot at which all replicas digest the objects' states, and logs those digests
  too. Every execution of a slot is checked against them. If a leader dies first, the next leader logs its own digests.
  A digest that hangs or crashes gets a fault record which skips no call, and only disables the checks of that object.
- R26. The leader's state is authoritative. A divergent reply alone is not a fault, but triggers a full checksum of the
  object. A follower with divergent state continues to execute, and notifies the leader, which *reports* the object in
  the log. The follower then restores the leader's snapshot, and does so again after each further divergence. The status
  and the object's callers get a warning until the object is upgraded (``tables.divergent_objects``).
- R27. A replica with a divergence that the log has not reported takes no snapshot, answers no call, and yields
  leadership to a replica that has not diverged. If there is no such replica, it reports the object, and its local state
  becomes authoritative, unless the object's replies have diverged too. All objects whose state thus contradicts the
  replies to their callers are quarantined in one slot, with their calls retained (Rule R22).
- R28. Work that no caller waits for gets a bounded share of the time: restoring the leader's snapshot, repeated full
  checksums of an object, and timers that set the next timer. Calls are never throttled.

Calls between objects:

- R29. One object's code reaches another object only by an entry in the log. An object is a client whose session has no
  lease: the leader proposes its calls, and then their replies. The logged call is authoritative, even if a replay makes
  a different call or none. So no other object is affected when an object cannot be replayed.
"""
