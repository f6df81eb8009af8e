"""The caller's side on Ray. ``client`` makes the calls and needs no Ray; this folder adds the parts that need it.

- ``handle``: stands for a replicated object, and calls it. ``actor_compatibility``: Ray's options and errors for that.
- ``object_proxy``: what ``concoord.proxy`` returns, which makes a handle look like its object.
- ``ensemble_connection``: finds an ensemble by its name, and keeps this process's client for it, also over a fork.
- ``spawned_children``: lets other children find the cluster. ``ray_connection``: joins it, also for the command.
- ``object_refs``: the results of ``.remote()``. ``gateway_refs``: those that a gateway's task supplies.
- ``several_refs``: those of a call with ``num_returns``. ``awaited_refs``: those of an acquire, whose await is ours.
- ``loop_budget``: whether ``.remote()`` waits for its reply on an event loop.
- ``ref_arguments``: ``ObjectRef``s among the arguments of a call.
- ``reference_counting``: keeps unnamed objects alive while Ray's processes have handles of them.
- ``job_logs``: sends what methods print and log where this process's job wants an actor's lines.
- ``relay``: carries the connections of a process that is outside the cluster, and uses Ray Client.
"""
