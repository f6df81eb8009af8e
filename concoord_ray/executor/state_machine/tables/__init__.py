"""The records that make up the replicated state. ``state_machine.state`` lists them, and each has one owner.

``object_table`` has the objects, and ``keyed_objects`` finds the one for a family's key. ``answers`` encodes each
result or error. The sessions, the deadlines, the clock and the counter of fencing tokens are in ``state_machine.core``.

A **group** (``groups``) is one object, or shipped locks and conditions that share state. It is the unit of storage and
of class identity: within it a class is its module and name (``values.class_resolution``).
"""
