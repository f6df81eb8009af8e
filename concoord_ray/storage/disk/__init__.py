"""Data on disk: the records of acceptors, the snapshots of replicas, and how a restart finds them.

A member that Ray restarts on the same node resumes with the same identity, even if all were killed at once. The
protocol is the same with and without ``storage=``, and so is the ``vote_log`` in which an acceptor stores its records:

- By default the data are in the node's temporary directory, in Ray's session. They are not synced, and are trusted
  only while that node lives. An acceptor writes through a ``journal``, and a replica has ``temp_snapshots``.
- With ``storage=`` they are in the user's directory, are synced, and are always trusted. An acceptor writes through
  ``acceptor_storage``, and a replica has ``snapshot_files``.

Either way a member's directory is locked (``data_directories``), and a snapshot file has the ``snapshot_format``.

Ray's disk may be full or stalled, so no event loop touches it. An acceptor writes to a ring in shared memory, which a
thread copies to the journal's file. A replica whose snapshot fails retains the log for a while. Even the output of
members and executors goes through a queue (``console``). Members check regularly that their files still exist, and
rewrite them if not.

With ``storage=`` each replica also appends the decided log to its directory, once a second (``decided_log_files``,
``persistence.log_writer``). Consensus never reads these files. They make one directory **saved state**
(``protocol.saved_state``): a snapshot and the log after it, as in a backup or an archive.

All saved state is restored in one way. ``cluster.initial_snapshot`` has it replayed beside a replica
(``supervision.replay``), and the resulting snapshot bootstraps a new run. ``restore`` instead takes one object from
that snapshot, and the command ``RestoreObject`` adds it to the running state with new ids.
"""
