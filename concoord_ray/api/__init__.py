"""The functions and classes that users call. ``concoord_ray`` exports them.

- ``objects``: an object's lifecycle, from ``@replicated`` to ``delete``. ``shipped`` decorates the built-in classes.
- ``class_checks``: the decorator's static analysis of a class.
- ``ensembles``: ``init``, ``status``, resizing and ``shutdown``.
- ``operations``: operator commands for a running ensemble, such as ``ps`` and ``restart``.
- ``saved_state``: ``backup``, ``recover`` and ``restore``.
- ``durable_map``: resumable batch jobs. Its replicated class uses only the public API, unlike its client side.

A process that only calls objects imports none of this: its handles come from ``on_ray.caller.handle``.
"""
