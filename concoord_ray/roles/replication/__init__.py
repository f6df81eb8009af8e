"""A replica's work on top of consensus: batches, reads, leases, snapshots, digests and fault records. It does no I/O.

``replica_core`` combines the parts, and is the only one that the replica's role (``roles.replica``) steps.

**A command** takes this path once a client has sent it to the leader:

1. ``admission`` adds it to the backlog, and records the requesting client in ``reply_routes``. ``proposing`` puts the
   waiting commands into a batch, and ``paxos.leader`` has a majority of acceptors accept the batch in one slot. The
   other acceptors are asked only if that majority is late. ``roles.acceptor`` stores its vote before it replies.
2. Every replica passes the decided slots to its executor (``supervision.supervisor``), where ``state_machine`` executes
   them in order. ``methods.method_calls`` calls the method, and ``core.sessions`` caches the reply.
3. The leader replies. A blocking method parks its call instead (``runtime.waiting``), and a later command answers it.

A **read**, such as a ``@readonly`` call, needs no slot: the leader confirms with a majority that it still leads, and
then reads (``reads``). A command above 256 kB is attached to its messages instead of being copied into them
(``net.frames.Attached``).

With ``archive=`` alone, the leader uploads a decided slot before it executes it (``archive_gate``).

**Repeated timers** have no waiting caller, so they get dedicated slots, and yield to calls (``timer_slices``).

**Snapshots** are taken for the disk (``snapshot_schedule``), to test that the state can be pickled
(``dry_run_snapshots``), and for a replica that needs a peer's state (``state_replacement``, ``snapshot_transfer``).

**Every queue has a bound.** From the caller to the executor and back, they are:

- ``client.in_flight_limit.Window``: a process's calls in flight, and the bytes of their arguments.
- ``backlog_and_batch_sizes.Backlog``: the commands that the leader has accepted and not yet executed.
- ``reads.Reads``: the reads that the leader has not yet answered.
- ``messaging.peer_sender.PeerSender``: large values on their way to one member.
- ``core.answer_limits``: the replies that a session has not yet acknowledged.
- ``messaging.reply_queues.Replies``: the replies on their way to one client.
"""
