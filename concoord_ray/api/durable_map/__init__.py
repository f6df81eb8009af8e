"""``durable_map``: run a function on many items, and keep the results through any failure.

``durable_maps`` is the client side, and ``map_object`` the replicated class. ``map_workers`` runs the items,
``map_hashes`` recognizes the items and the function in a later run, and ``map_progress`` displays the progress.
"""
