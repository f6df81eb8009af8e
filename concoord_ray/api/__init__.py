"""The functions, the decorator and the handles that users call. ``concoord_ray`` exports them.

An object's life: ``decorator`` checks its class (``determinism``, ``actor_compatibility``). ``creation`` sends the
class (``class_encoding``, ``timed_reads``) and returns a ``handle``, which makes the calls. ``lookup`` finds the object
again by its name (``names``); ``inspection``, ``upgrading``, ``resuming`` and ``deletion`` do the rest.

An ensemble's life: ``ensemble`` has ``init`` (its steps are in ``starting``), ``status`` (gathered by ``health``) and
``shutdown``. ``resizing``, ``draining`` and ``restart_members`` change its members. ``backups`` saves its state,
``recovery`` starts it again from a saved state, and ``restoring`` brings back one object.

``durable_maps`` is written on top of these, as a user could: ``map_object`` is its replicated class, ``map_workers``
runs its items, ``map_hashes`` recognizes those and the function, and ``map_progress`` shows how far it is.

A process that only calls objects imports ``handle``, and none of the modules that start or create anything.
"""
