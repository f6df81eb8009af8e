"""The records of an ensemble in Ray's GCS.

``gcs`` stores one record for each name, which changes by compare-and-set (``gcs_register``). It holds the ``run_plan``,
with the ``settings``, and the ``layout``. ``gcs_entries`` and ``gcs_reports`` store smaller items.
"""
