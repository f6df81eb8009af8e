"""Read the bytecode of a user's class before it is sent to the replicas.

``determinism`` refuses or warns of the lines that break one of the ``determinism_rules``, which ``determinism_scan``
finds. ``timed_reads`` finds the reads that must not run twice. ``library_classes`` tells a library's class from the
user's.
"""
