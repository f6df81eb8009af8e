"""Isolate an object whose code has crashed or hung, while other objects keep serving. See ``executor`` for an overview.

``fault_records`` applies the log's fault records, and ``quarantine`` tracks the objects that they have stopped.
``quarantine_modes`` suspends an object or freezes a group, and ``quarantine_errors`` builds the errors for its callers.
``quarantine_resume`` replays the retained calls. The state is in ``tables.quarantine_cases``.
"""
