"""Hand an archive from one Ray cluster to the next, as a Kubernetes controller would: observe, decide, act.

``init``, ``take_over`` and ``shutdown`` record a ``desired_state`` and wait. The ``controller``, an actor on the head
node, gets the facts from the ``observer``, lets the pure ``archive.ownership`` choose a step, and executes that step:
it plans ``new_runs``, exchanges messages between the owner and its ``guests``, or starts to serve (``claiming``).
``archive`` has the rules, and follows one hand-over from beginning to end.

``flush`` and ``driver_exit`` wait until the archive contains a process's calls.
"""
