"""All that other folders may import of ``pickling``: ``values``, ``classes``, ``state`` and ``digests``.

The docstring of each module explains all of its names. Before you add one, try to move the code that needs it inside.
"""
