"""The client side of an ensemble. It needs no Ray.

- ``calls``: the record of one call, and how its reply becomes a value or an exception.
- ``tracker``: moves each call through its states, and opens and renews this process's session.
- ``client``: the thread that runs ``tracker``, and the ways to wait for a call.
- ``fast_path``: lets a blocked thread send its call and read the reply itself.
- ``session``: request numbers, leader tracking and retries, without I/O. ``leader_client`` connects that to replicas.
- ``blocks``: ``with`` statements. ``watch``: the iterator over an object's changes.
- ``call_sites``: finds the line of the user's code that makes a call.
- ``gateway``: the actor that supplies ``ObjectRef``s and watches the processes of a node.

Terms: an *entry* is a command with its number in a session. A call is *parked* while it waits in the ensemble, for
example for a lock; the lock, permit or item that it then gets is a *grant*. A *release* is a call that gives a grant
back (``MethodFlag.GIVES_BACK``). It is executed whatever happens to its caller. The *loop* is the client's event loop.
A call's *ending* is its reply, or the error with which it was given up.
"""
