"""The records and messages that clients, replicas and executors exchange, and the rules that all of them follow.

``net`` carries them between processes. All else here is pure.

Other docstrings cite the rules below by number ("Rule R2"). The rules of consensus are in ``paxos``.

Sessions:

- R1. A session is opened in the log, and a command of an unknown or ended session never executes. The record of what
  that session executed may be gone, so a late retry might otherwise execute a second time.
- R2. Session and seq identify a command. It executes once, however often and to whichever leader it is sent, and every
  copy gets the recorded reply. If Ray retries the user's task, the calls of the retry are new ones.
- R3. The leader ends a silent session by a command in the log. That command has no effect if the session logged
  anything that the leader had not seen. A leader whose own process has paused first restarts all leases, because it
  could not have heard the clients.
- R4. When a session ends, its calls that wait for the loss of a lock are answered first, then its other waiting calls
  are cancelled, and only then are its locks and permits released. Otherwise a released lock or permit could be granted
  to a waiting call of the same session.
- R5. A caller is a thread of a session, with its asyncio task and Ray task if there are any. What a Ray task holds is
  released when the task ends, because Ray reuses processes: the next task must not inherit the last one's locks. The
  end of a task cancels only those of its calls that wait for something that must be released later, such as a lock. Its
  other calls, such as a ``put``, go on; if one of them acquires such a thing later, that is released at once.

Exactly once:

- R6. Replies are acknowledged one by one, not up to a highest seq. Otherwise one waiting ``acquire`` could force the
  replicas to store all later replies for hours. A command that arrives again after its reply was acknowledged ends with
  ``OutcomeUnknown``.
- R7. A cancellation is a command in the log. It takes a waiting call out of its queue, stops a call that has not
  executed yet, and gives back a grant whose reply is not acknowledged. Any other effect of the call stays. An
  async method passes the cancellation on to the calls that it has made and awaits (``runtime.coroutines.tasks``).
- R8. A caller's calls take effect in the order in which it made them. Only the leader knows which client waits for
  which reply, so clients send unanswered calls again after a change of leader. The log may then have them in any order,
  as it may after ``Busy``. So an entry names those that it must follow, and is executed only after them; a waiting call
  has been executed, and keeps its place in the queue. The client orders its reads itself (``client.call_order``).
- R9. A call ends with ``QuorumLost`` only if it was never sent to a leader, so that a retry is safe. If it may have
  executed, it ends with ``OutcomeUnknown``.
- R10. What a method changed before it raised stays changed, on every replica alike, as with an ordinary Python object.
  An executor that runs out of memory, or lacks a library, stops instead of answering, because the other replicas may
  not have that problem.

Reads and time:

- R11. A leader serves a read only after a majority of acceptors has confirmed its ballot in a round that began after
  the read arrived, and after it has applied every slot that it had adopted or learned when the round began. There is no
  leader lease, so safety does not depend on clocks.
- R12. A leader that has proposed a stop-sign confirms no reads, because the next epoch may decide without it.
- R13. The time of the state machine moves only by stamps in the log, and never back, so that a timeout has the same
  outcome on every replica. Wall time (``concoord.now()``) is stamped too, but only as a label: it measures no
  duration, and follows the leader's clock back when that is corrected (``protocol.clocks``).

Snapshots:

- R14. A snapshot has one pickle for each group: one object, or shipped locks and conditions that share
  state. Each group can be saved and loaded, or fail, alone. Sessions, timers and code are stored apart from
  groups. A group that cannot be pickled is quarantined. From then on a snapshot is valid even though it lacks part of
  that group.
- R15. Followers take the regular snapshots. The leader takes them too while it has fewer than two followers.
  With ``storage=`` it always takes a few, because each replica's disk must restore the ensemble by itself.
- R16. Replicas compare digests of values, not of pickles, which may differ for equal values.

Waiting calls:

- R17. A waiting call leaves its queue in the same step that answers or cancels it, so that nothing is granted to a
  call that is gone. Queues are in log order, so every replica wakes the same call.
- R18. After each command, the tasks and callbacks that it has made ready run before the next command. Only those of an
  object that has used up its turn, or is quarantined, are put off (``effects.async_calls``).
- R19. Fencing tokens come from one counter for the whole ensemble, which starts higher after each recovery
  (``fencing_tokens``). They never repeat or fall, even if a lock is deleted and created again.

Faults of user code:

- R20. User code runs only in the executor process. A crash, a hang, a lack of memory or a missing library does not
  by itself settle the call's outcome: the replica rolls back to the start of that slot, and waits.
- R21. Only a fault record in the log skips an entry or quarantines an object. It names an earlier slot and entry, and
  applies from there on every replica. A leader proposes no fault record while it knows of a replica that has executed
  that slot without a fault, unless that replica's state is wrong. A new leader executes nothing before it has learned
  the fault records of earlier leaders. A crash or hang quarantines only the object that was called, since the rollback
  has left it in a good state. A call that gives a grant back, such as ``release``, still takes effect on a
  quarantined object: at once, or when the quarantine ends.
- R22. A fault record says which of the skipped calls may have been answered. If the log shows that a leader has
  executed them, they are stored, and run when the object is resumed or upgraded. Otherwise the error names the slots in
  doubt, and a constructor or an upgrade is only undone.
- R23. A replica that has executed what a fault record skips rolls back; if it cannot, it restores another replica's
  snapshot before it leads. Its own state becomes the ensemble's only if no other replica leads, and the object's error
  then says so.
- R24. The log may be replayed with other versions of libraries than it first ran with. So batches record which earlier
  calls raised on the leader, and a call that raises only in a replay is a fault, unless the log reports that its object
  differs (Rule R26). A follower asks the leader for such a report. To keep replays short, snapshots also become due by
  age, and an orderly stop leaves a snapshot with nothing to replay.

Calls that cannot be repeated:

- R25. The leader puts digests of its replies into its next batch, or into one of their own if no call follows. Soon
  after user code has run, it proposes a slot at which all replicas digest the objects' states, and logs those digests
  too. Every execution of a slot is checked against them. If a leader dies first, the next one logs its own. A digest
  that hangs or crashes gets a fault record which skips no call, and only ends the checks of that object.
- R26. The leader's state counts. Another reply alone is no fault, but has the whole object compared. A follower with
  another state goes on executing, and tells the leader, which *reports* the object in the log. The follower then takes
  the leader's snapshot, and does so again after each further difference. The status and the object's callers are
  warned until the object is upgraded (``tables.differing_objects``).
- R27. A replica with a difference that the log has not reported takes no snapshot, answers no call, and makes way for a
  replica that has none. If there is no such replica, it reports the object, and its own state counts, unless the object
  has also replied otherwise. All objects that so contradict their callers are quarantined in one slot, with their calls
  kept (Rule R22).
- R28. Work that no caller waits for gets a bounded share of the time: taking the leader's snapshot, repeated
  comparisons of a whole object, and timers that set the next one. Calls are never held back.

Calls between objects:

- R29. One object's code reaches another object only by an entry in the log. An object is a client whose session has no
  lease: the leader proposes its calls, and then their answers. The logged call counts, even if a replay makes another
  or none. So nobody else is affected when an object cannot be replayed.
"""
