"""The client side of an ensemble. It needs no Ray.

The path of a call, from its caller to the leader:

- ``client_thread``: ``Client``, the thread that makes the calls of a process, and the ways to wait for a call.
- ``fast_path``: lets a blocked thread send its call and read the reply itself.
- ``call_tracker``: ``CallTracker``, which has the unfinished calls. Its bases send and cancel them
  (``call_lifecycle``), and handle their replies (``call_replies``).
- ``call_order``: FIFO client order. ``calls_awaiting_refs``: calls whose ``ObjectRef`` arguments are not ready.
  ``pacing``: throttles a loop of calls, so that other threads do not wait long behind it.
- ``request_retries``: retries a request until it is answered. ``leader_tracking``: finds the leader. Neither does I/O.
- ``leader_connection``: connects those two to the replicas. ``session_connection``: adds the session and the gateway.

One call:

- ``pending_call``: its record and its states. ``calls``: decodes its result or exception.
  ``builtin_errors``: makes the exception of a built-in method readable.
- ``caller_names``: the thread or task that makes it. ``call_sites``: the line that makes it.
- ``call_timeouts``: its timeouts. ``in_flight_limit``: backpressure. ``sleep_and_wake``: how its caller waits.
- ``tracing``: its span. ``printed_text_display``: what it has printed.

The process:

- ``session``: its sessions, with their request numbers, acknowledgements and leases.
- ``loss_errors``: the errors that its callers get after an expiry, a restart or a recovery.
- ``ended_tasks``: detects the end of its Ray tasks.
- ``gateway``: the actor that supplies the ``ObjectRef``s of a node. ``gateway_connection``: the process's side of it.
  ``process_watching``: how the gateway detects that the process has died.

Methods that run in the caller:

- ``handle_base``: the base of handles and proxies, which supplies these methods.
- ``context_managers``: ``with`` statements and grants. ``current_grant``: the block and job that a call comes from.
- ``condition_wait_for``: ``Condition.wait_for``. ``watch``: the iterator over an object's changes.
- ``pagination``: reads the lists of objects and holders, page by page.
- ``sharded_families``: runs an operation on each shard of a family that spreads over several ensembles.

Terms: an *entry* is a command with its sequence number (seq) in a session. A call is *parked* while it waits in the
ensemble, for example for a lock; the lock, permit or item that it then gets is a *grant*. A *release* is a call that
releases a grant (``MethodFlag.RELEASES``). It is executed whatever happens to its caller. The *loop* is the client's
event loop. A call's *outcome* is its reply, or the error with which it was abandoned.

**A call**, such as ``account.deposit(5)``, takes these steps:

1. ``caller.methods`` makes it a command: object, method, pickled arguments, and the caller's name.
2. When ``call_order`` admits it, the ``CallTracker`` assigns it a seq in this process's session, and
   ``request_retries`` sends it to each new leader until it is answered. If no earlier call is ahead of it, a thread
   that blocks for it, also briefly in ``.remote()``, first tries to do the I/O itself (``fast_path``).
3. The leader has it decided in a slot, and every replica executes it (see ``replication``).
4. The leader replies, and ``calls`` turns the reply into a value or an exception.

Within its process a call is one ``PendingCall``; ``CallState`` has the state diagram. There are four ways to wait for a
call, which differ in ``PendingCall.on_end`` and in what cancels them:

- A blocking call or a ``with`` block waits in a ``Sleeper``, which releases a Ray task's CPU after 10 ms. Before
  that, a call that cannot park may wait up to 100 ms on the socket of the fast path. Ctrl-C cancels it.
- ``await`` waits for an asyncio future, and is cancelled with its task.
- A proxy's ``Future`` is cancelled by ``future.cancel()``.
- An ``ObjectRef`` is cancelled by ``ray.cancel``, and that of an acquire also by dropping it or cancelling its await.

**A ref**, as from ``sem.acquire.remote()``, takes these steps:

1. ``caller.object_refs`` starts the call as above, and waits up to 20 ms, or 3 ms if the call acquires nothing.
   If a permit is free, the reply arrives meanwhile, and the caller gets a ref that has its value already.
2. Otherwise the replicas park the call, which stays ``SENT``. The process starts the Ray task ``collect`` on its node's
   gateway, and returns that task's ref. The task only waits; the gateway never sees the call.
3. Another ``release`` grants the permit, and the leader replies: ``ANSWERED``. The process posts the reply to the
   gateway under the task's id, ``collect`` returns it, and ``ray.get(ref)`` wakes. If the gateway dies, Ray runs
   ``collect`` again and the process posts again. A task that awaits the ref takes the reply before it is posted
   (``caller.awaited_refs``).
4. Ray notifies the process that the ref has resolved: ``DONE``. If Ray reports instead that the task was cancelled, or
   the last ref is dropped before step 3, a ``Cancel`` in the log dequeues the call or releases its permit.
"""
