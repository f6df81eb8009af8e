"""The replicated state as bytes, and back. A ``snapshot`` keeps three things apart.

- The **core**, in MessagePack, has sessions, timers, idempotency keys, and the names of objects. Waiters and held
  primitives are inside objects, so the core has only indexes into their groups' data.
- The **code** (``user_code``) has each version of a user's class once, with all that it reaches. Only this depends on
  the version of Python. It never refers to data.
- The ``group_data`` are one pickle for each group, which refers to code by name, and to our classes by tag
  (``protocol.tags``). Many small objects of one kind are written in ``packs``, which only ``snapshot`` knows of.

A group that cannot be loaded keeps its bytes, and one that cannot be pickled is quarantined. Golden files are in
``tests/formats``.
"""
