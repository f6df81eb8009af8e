"""Static analysis of a user's class, from its bytecode, before the class is sent to the replicas.

``determinism`` rejects or warns of violations of the ``determinism_rules``, which ``determinism_scan`` finds.
``timed_reads`` finds the reads that must not run twice, and ``changing_reads`` those that need the log.
``library_classes`` tells library classes from user classes.

``cpython.data_flow`` reads what a function does to which expressions, ``mutations`` says which of that is a change, and
``references`` resolves the expressions. With these, ``shared_state`` finds changes of the user's globals, class
attributes and defaults, other than the ``cache_patterns``. ``library_state`` finds data that would be kept in a
library's.
"""
