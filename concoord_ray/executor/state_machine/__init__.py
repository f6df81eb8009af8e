"""The replicated state machine. It executes decided slots in order, and runs only in executor processes.

``state_machine`` constructs the components below, wires them together, and dispatches each command to its handler. They
all share one ``state``. Start reading with the ``core``. Each component imports only those listed after it:

- ``reads``: the calls that bypass the log.
- ``calls``: idempotency keys, queued calls, and the calls between objects. ``families``: the object for each key.
- ``lifecycle``: the commands that create, upgrade, restore and delete an object.
- ``quarantine``: objects whose code has crashed or hung.
- ``upgrades``: migrating an object's data to a new class.
- ``snapshots``: the state as bytes, and back.
- ``timers``: users' timers and the alarms of primitives. ``inspection``, for ``ps`` and ``inspect``.
- ``effects``: what a running method can ask for. ``comparisons``: the digests by which replicas are compared.

The ``state`` is built from:

- ``methods``: calls an object's methods and its constructor.
- ``tables``: the replicated records for all of the above.

The ``core`` is the lowest layer: exactly-once execution, sessions, parked calls, grants, cancellation, the clock and
fencing tokens. It can be read alone.
"""
