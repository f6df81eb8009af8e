"""The client side of an ensemble. It needs no Ray.

- ``calls``: the record of a call; ``caller``: its state machine, and this process's session.
- ``client``: the thread that runs these, and the ways to wait; ``fast_path``: a blocked thread's own I/O.
- ``session``: request numbers, leader tracking and retries, without I/O; ``leader_client`` connects that to replicas.
- ``blocks``: ``with`` statements.
- ``gateway``: the actor that supplies ``ObjectRef``s and watches the processes of a node.
- ``ticket``, ``proxy``: access to an ensemble by address or DNS name.

Terms: an *entry* is a command with its number in a session. A call *parks* while it waits in the ensemble, as for a
lock; what it gets then is a *grant*. A *release call* gives one back (``MethodFlag.GIVES_BACK``), and is executed
whatever happens to its caller.
"""
