"""Backup and recovery of an ensemble's state.

``backups`` saves the state. ``recovery`` restarts the ensemble from saved state, and ``restoring`` restores one object
into a running ensemble. Both read saved state through ``restore_sources``.
"""
