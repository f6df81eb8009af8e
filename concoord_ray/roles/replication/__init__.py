"""A replica's work on top of consensus: batches, reads, leases, snapshots, digests and fault records. It does no I/O.

``replica_core`` joins the parts, and is all that a replica's role steps.

**A command** goes like this, once a client has sent it to the leader:

1. ``admission`` puts it into the backlog, and notes in ``reply_routes`` who has asked. ``proposing`` puts the
   waiting commands into a batch, and ``paxos.leader`` has a majority of acceptors accept that in one slot. The others
   are asked only if these are late. ``roles.acceptor`` stores its vote before it answers.
2. Every replica passes the decided slots to its executor (``supervision.supervisor``), where ``state_machine``
   executes them in order. ``methods.method_calls`` calls the method, and ``core.sessions`` remembers the reply.
3. The leader replies. A blocking method parks its call instead (``runtime.waiting``), and a later command answers it.

A **read**, such as a ``@readonly`` call, needs no slot: the leader confirms with a majority that it still leads, and
then reads (``reads``). A command above 256 kB is attached to its messages instead of being copied into them
(``net.frames.Attached``).

**Timers** that repeat have no caller who waits, so they get slots of their own, and yield to calls (``timer_turns``).

**Snapshots** are taken for the disk (``snapshot_schedule``), to test that the state can be pickled
(``trial_snapshots``), and for a replica that needs another's state (``state_replacement``, ``snapshot_transfer``).

**Every queue has a bound.** From the caller to the executor and back, they are:

- ``client.in_flight_limit.Window``: a process's calls in flight, and the bytes of their arguments.
- ``backlog_and_batch_sizes.Backlog``: the commands that the leader has accepted and not yet executed.
- ``reads.Reads``: the reads that the leader has not yet answered.
- ``messaging.peer_sender.PeerSender``: large values on their way to one member.
- ``core.answer_limits``: the replies that a session has not yet acknowledged.
- ``messaging.reply_queues.Replies``: the replies on their way to one client.
"""
