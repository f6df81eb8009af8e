"""Hand an archive from one Ray cluster to the next, as a Kubernetes controller would: observe, decide, act.

``init``, ``take_over`` and ``shutdown`` record a ``desired_state`` and wait. The ``controller``, an actor on the head
node, asks the ``observer`` for the facts, lets the pure ``archive.ownership`` choose a step, and takes it: it
plans ``new_runs``, talks to the owner or its ``guests``, or begins to serve (``claiming``). ``archive`` has the rules,
and follows one hand-over from beginning to end.

``flush`` and ``driver_exit`` wait until the archive has a process's calls.
"""
