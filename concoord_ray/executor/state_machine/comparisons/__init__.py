"""Detect the objects that diverge between replicas because their code is nondeterministic.

``comparison_digests`` digests the objects that ``tables.comparison_schedule`` says are due. The digests wait in
``tables.divergence_checks`` until the leader's digests are in the log. ``tables.divergent_objects`` lists the objects
that the log has then reported as divergent.
"""
