"""The life of an object, as its callers see it.

``decorator`` checks its class. ``creation`` sends the class (``class_encoding``), and returns a handle. ``lookup``
finds the object again by its name, ``upgrading`` gives it another class, and ``deletion`` ends it.
``proxies`` makes its handle look like the object itself.
"""
