"""The caller's side on Ray. ``client`` makes the calls and needs no Ray; this folder adds the parts that need it.

- ``handle``: the stub of a replicated object. ``methods``: makes its calls. ``sharded_methods``: calls a family's
  shards.
- ``actor_compatibility``: supports Ray's actor options and errors. ``actor_methods``: the methods of every Ray actor.
- ``object_proxy``: the result of ``concoord.proxy``, which makes a handle look like its object.
- ``ensemble_connection``: finds an ensemble by name, and caches this process's client for it, also across a fork.
- ``spawned_children``: passes the cluster's address to spawned children. ``ray_connection``: connects to the cluster.
- ``object_refs``: the ``ObjectRef``s that ``.remote()`` returns. ``gateway_refs``: refs backed by a gateway's task.
- ``several_refs``: the refs of a call with ``num_returns``. ``awaited_refs``: refs that detect a cancelled await.
- ``worker_refs``: what a worker needs to resolve a ref itself after ``.remote()`` has returned.
- ``burst_probe``: decides when a worker stops waiting for each reply.
- ``loop_budget``: decides whether ``.remote()`` may block an event loop to wait for its reply.
- ``ref_arguments``: ``ObjectRef``s among the arguments of a call. ``stored_refs``: refs in the replicated state.
- ``ref_values``: replaces such arguments by their values, for a caller that waits.
- ``received_handles``: finds the ensemble of an unpickled handle, and counts its reference.
- ``reference_counting``: keeps unnamed objects alive while Ray's processes have handles to them.
- ``job_logs``: routes the output of methods in the way that this process's Ray job routes an actor's output.
- ``relay``: tunnels the connections of a process that is outside the cluster and uses Ray Client.
"""
