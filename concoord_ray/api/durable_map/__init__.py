"""``durable_map``: run a function on many items, and keep the results through any failure.

``durable_maps`` is the client side, and ``map_object`` the replicated class. ``map_workers`` runs the items,
and ``map_progress`` displays the progress. In a later run, ``map_hashes`` recognizes the items and the function's
arguments, and ``map_source`` its code and variables. ``map_handles`` keeps the objects that they use.
"""
