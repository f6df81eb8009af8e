"""Find the objects that differ between replicas, because their code cannot be repeated.

``comparison_digests`` reads the objects that are due by ``tables.comparison_schedule``. The digests wait in
``tables.divergence_checks`` until the log has the leader's. ``tables.differing_objects`` has the objects that the log
has then reported to differ.
"""
