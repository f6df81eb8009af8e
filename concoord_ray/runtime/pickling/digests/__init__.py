"""Hashes that test whether values in different processes are equal.

``state_digests`` and ``result_digests`` compare replicas. They detect accidental divergence, so their work is bounded.
``fingerprints`` compares the arguments of calls. A collision there would give a wrong result, so it reads everything.
"""
