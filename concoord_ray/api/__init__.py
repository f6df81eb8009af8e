"""The functions and classes that users call. ``concoord_ray`` exports them.

- ``objects``: the life of an object, from ``@replicated`` to ``delete``. ``shipped`` decorates our own classes.
- ``class_checks``: what the decorator finds in the code of a class.
- ``ensembles``: ``init``, ``status``, resizing and ``shutdown``.
- ``operations``: what an operator does to a running ensemble, such as ``ps`` and ``restart``.
- ``saved_state``: ``backup``, ``recover`` and ``restore``.
- ``durable_map``: its replicated class uses only what a user's can. Its caller's side also uses private parts.

A process that only calls objects imports none of this. Its handles are those of ``on_ray.caller.handle``.
"""
