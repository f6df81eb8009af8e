"""The records that make up the replicated state. ``state_machine.state`` lists them, and each has one owner.

``object_table`` stores the objects, and ``keyed_objects`` finds the object for a family's key. ``answers`` encodes
results and errors. Sessions, deadlines, the clock and the fencing token counter are in ``state_machine.core``.

A **group** (``groups``) is one object, or several built-in locks and conditions that share state. It is the unit of
storage and of class identity: within a group, module and name identify a class (``values.class_resolution``).
"""
