"""Stop an object whose code has crashed or hung, while the others go on. ``executor`` follows such a fault.

``fault_records`` applies the log's records of faults, and ``quarantine`` lists the objects that they have stopped.
``quarantine_modes`` suspends an object or freezes a group, and ``quarantine_errors`` words what its callers are told.
``quarantine_resume`` replays the calls that were kept. The records are in ``tables.quarantine_cases``.
"""
