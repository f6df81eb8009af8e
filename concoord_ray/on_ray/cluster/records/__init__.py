"""The records of an ensemble in Ray's GCS.

``gcs`` has one record for each name, which changes by compare-and-set (``gcs_register``). It holds the ``run_plan``,
with the ``settings``, and the ``layout``. ``gcs_notes`` and ``gcs_reports`` have the smaller facts.
"""
