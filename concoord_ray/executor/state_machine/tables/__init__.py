"""The parts of the replicated state: objects, their groups and their code, sessions and deadlines.

``object_table`` keeps the records of the objects. Each of these parts works on it, and uses only those before it:
``keyed_objects`` finds the object for a family's key, ``argument_decoding`` unpickles a call's arguments,
``method_calls`` runs the method, and ``constructors`` creates objects. ``answers`` encodes each result or error, and
``sessions`` keeps it for a retry.
``deadlines`` has the timeouts and timers, and offers the repeated ones to the leader in a ``fair_order``.
``object_listings``, ``holders_and_waiters`` and ``state_preview`` report on the objects, for ``ps`` and ``inspect``.

``log_clock``, ``deadlines``, ``pending_grants``, ``idempotency_keys``, ``handle_references``, ``quarantine_cases``,
``given_up_checks`` and ``differing_objects`` own the other parts. ``state_machine.state`` lists all.

A **group** (``groups``) is one object, or shipped locks and conditions that share state. It is the unit of storage and
of class identity: within it a class is its module and name (``values.class_resolution``). A snapshot
(``snapshots.snapshot``) keeps three things apart:

- The **core**, in MessagePack, has sessions, timers, idempotency keys, and the names of objects. Waiters and held
  primitives are inside objects, so the core has only indexes into their groups' data.
- The **code** (``user_code``) has each version of a user's class once, with all that it reaches. Only this depends on
  the version of Python. Data refer to its ``code_parts`` and ``inner_values``; it never refers to data.
- The ``group_data`` are one pickle for each group, which refers to code by name, and to our classes by tag
  (``protocol.tags``).

A group that cannot be loaded keeps its bytes, and one that cannot be pickled is quarantined. An ``upgrade`` writes a
group's data, loads them with the new code (``class_replacement``), runs ``migrate`` on that copy, and swaps it in,
unless the ``upgrade_checks`` refuse it. After a change of Python it starts from the bytes. ``older_tasks`` counts the
tasks that go on with old code. Golden files are in ``tests/formats``.

A family is a named object with the code of its class, whose instance keeps only the constructor's arguments
(``family_records``). A handle ``users[17]`` refers to the family's id and the key, never to an object's id. Its call
lists the keys that it needs, and ``families.families`` creates the missing objects just before the call. A read
that finds none is sent again through the log. After each slot, ``lifecycle.object_deletion`` asks the objects that
were touched whether they are as new. One that is counts as an object without a handle: it is deleted at once, but a
lock that shares its group only when nothing refers to it (``garbage_collection``).
"""
