"""``durable_map``: run a function on many items, and keep the results through any failure.

``durable_maps`` is the caller's side, and ``map_object`` the replicated class. ``map_workers`` runs the items,
``map_hashes`` recognizes those and the function in a later run, and ``map_progress`` shows how far it is.
"""
