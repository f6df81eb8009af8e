"""Run user code in a child process of the replica, so that it can neither crash nor stall consensus.

The ``supervisor`` gives an ``executor_process`` its work. A ``watchdog`` stops code that hangs, and the executor then
returns to its ``rollback_point``. A fork of the executor (``snapshot_fork``) pickles the state. ``replay`` runs saved
state under a supervisor too.
"""
