"""Families, which have one object for each key.

A family is a named object with the code of its class, whose instance stores only the constructor's arguments
(``tables.family_records``). A handle ``users[17]`` refers to the family's id and the key, never to an object's id. Its
call lists the keys that it needs, and ``families`` creates the missing objects just before the call. A read that finds
no object is retried through the log.

After each slot, ``lifecycle.object_deletion`` checks whether the touched objects are *as new*: indistinguishable from a
fresh instance. Such an object counts as unreferenced. It is deleted at once, unless it is a lock that something in its
group still refers to. ``idle_keys`` deletes the objects that are no longer called.
"""
