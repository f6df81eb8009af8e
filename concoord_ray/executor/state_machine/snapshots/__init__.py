"""Serialization of the replicated state. A ``snapshot`` stores three things separately.

- The **core**, in MessagePack, contains sessions, timers, idempotency keys, and the names of objects. Waiters and held
  primitives are inside objects, so the core has only indexes into their groups' data.
- The **code** contains each version of a user's class once, with all that it references. Only the code
  depends on the version of Python. It never refers to data.
- The **data** are one pickle for each group, which refers to code by name, and to our classes by tag
  (``protocol.tags``). Many small objects of one kind are written in ``packs``, which only ``snapshot`` knows about.

``runtime.pickling`` writes and reads the code and the data. A group that cannot be loaded keeps its bytes, and a group
that cannot be pickled is quarantined. Golden files are in ``tests/formats``.
"""
