"""The replicated state machine. It executes decided slots in order, and runs only in executor processes.

``state_machine`` builds the parts below, gives each the others that it needs, and passes each command to its handler.
All of them work on the one ``state``. Begin with the ``core``. Each part imports only those after it:

- ``reads``: the calls that bypass the log.
- ``calls``: idempotency keys, queued calls, and the calls between objects. ``families``: the object for each key.
- ``lifecycle``: the commands that create, upgrade, restore and delete an object.
- ``quarantine``: objects whose code has crashed or hung.
- ``upgrades``: giving an object's data another class.
- ``snapshots``: the state as bytes, and back.
- ``timers``: users' timers and the alarms of primitives. ``inspection``, for ``ps`` and ``inspect``.
- ``effects``: what a running method can ask for. ``comparisons``: the digests by which replicas are compared.

The ``state`` consists of these:

- ``methods``: calls an object's methods and its constructor.
- ``tables``: the records of all the subjects above.
- ``user_code``: the users' classes.

Below them all, the ``core`` has exactly-once execution, sessions, parked calls, grants, cancellation, the clock and
fencing tokens. It can be read alone.
"""
