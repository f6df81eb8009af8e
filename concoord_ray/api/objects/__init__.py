"""The client side of an object's lifecycle.

``decorator`` checks the class. ``creation`` sends the class (``class_description``), and returns a handle. ``lookup``
finds an object by name, ``upgrading`` replaces its class, and ``deletion`` deletes it. ``proxies`` makes a handle look
like the object itself.
"""
