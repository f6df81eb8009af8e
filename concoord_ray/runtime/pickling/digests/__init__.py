"""Tell whether values in different processes are equal, by a hash of each.

``state_digests`` and ``result_digests`` compare replicas. They guard against accidents, so their work is bounded.
``fingerprints`` compares the arguments of calls. A collision there would give a wrong answer, so it reads all.
"""
