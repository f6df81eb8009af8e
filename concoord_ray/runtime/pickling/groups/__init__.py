"""A group's data as bytes, apart from its code. A **group** is one object, or locks that share state.

``group_data`` writes and reads the data, with ``group_picklers``, and ``cache_sweep`` evicts what would make that fail.
``plain_objects`` does so for many small objects at once. ``class_replacement`` reads data with other classes, for an
upgrade, with the ``cached_results`` that still hold, and ``upgrade_checks`` finds what that would break.
``records`` is all that these modules know of the state machine.
"""
