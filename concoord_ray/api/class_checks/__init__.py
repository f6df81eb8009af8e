"""Static analysis of a user's class, from its bytecode, before the class is sent to the replicas.

``determinism`` rejects or warns of violations of the ``determinism_rules``, which ``determinism_scan`` finds.
``timed_reads`` finds the reads that must not run twice. ``library_classes`` tells library classes from user classes.
"""
