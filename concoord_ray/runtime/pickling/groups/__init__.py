"""A group's data as bytes, apart from its code. A **group** is one object, or locks that share state.

``group_data`` writes and reads the data, with ``group_picklers``, and ``cache_sweep`` evicts what would make that fail.
``class_replacement`` reads them with other classes, for an upgrade. ``records`` is all that they know of the state
machine.
"""
