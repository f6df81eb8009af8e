"""The client side of an ensemble's lifecycle.

``ensemble`` defines ``init`` (implemented in ``starting``), ``status`` (gathered by ``health``) and ``shutdown``.
"""
