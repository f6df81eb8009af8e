"""Families, which have one object for each key.

A family is a named object with the code of its class, whose instance keeps only the constructor's arguments
(``tables.family_records``). A handle ``users[17]`` refers to the family's id and the key, never to an object's id. Its
call lists the keys that it needs, and ``families`` creates the missing objects just before the call. A read that finds
none is sent again through the log.

After each slot, ``lifecycle.object_deletion`` asks the objects that were touched whether they are as new. One that is
counts as an object without a handle: it is deleted at once, but a lock that shares its group only when nothing refers
to it. ``idle_keys`` deletes the objects that nobody calls.
"""
