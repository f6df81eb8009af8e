"""The life of an ensemble, as its callers see it.

``ensemble`` has ``init`` (its steps are in ``starting``), ``status`` (gathered by ``health``) and ``shutdown``.
"""
