"""What Ray's GCS records of an ensemble.

``gcs`` has one record for each name, which changes by compare-and-set (``gcs_register``). It holds the ``run_plan``,
with the ``settings``, and the ``layout``. ``gcs_notes`` and ``gcs_reports`` have the smaller facts.
"""
