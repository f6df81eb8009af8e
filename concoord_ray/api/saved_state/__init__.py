"""Save an ensemble's state, and bring it back.

``backups`` saves the state. ``recovery`` starts the ensemble again from a saved one, and ``restoring`` brings back one
object beside the running others. Both read their ``restore_sources``.
"""
