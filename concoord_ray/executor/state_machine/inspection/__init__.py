"""Serve the reads that call no method, for ``get``, ``list_objects``, ``ps`` and ``inspect``."""
