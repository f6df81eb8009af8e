"""The caller's side on Ray. ``client`` makes the calls and needs no Ray; this folder adds the parts that need it.

- ``ensemble_connection``: finds an ensemble by its name, and keeps this process's client for it, also over a fork.
- ``spawned_children``: lets other children find the cluster. ``ray_connection``: joins it, also for the command.
- ``object_refs``: the results of ``.remote()``. ``gateway_refs``: those that a gateway's task supplies.
- ``ref_arguments``: ``ObjectRef``s among the arguments of a call.
- ``reference_counting``: keeps unnamed objects alive while Ray's processes have handles of them.
- ``relay``: carries the connections of a process that is outside the cluster, and uses Ray Client.
"""
