"""The operator's functions for a running ensemble.

``inspection`` and ``deadlocks`` show why a job is stuck, ``sessions`` revokes what a process holds, and ``resuming``
ends a quarantine. ``draining`` and ``restart_members`` replace members.
"""
