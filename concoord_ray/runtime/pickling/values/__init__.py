"""The arguments, results and exceptions of calls, as bytes.

``values`` writes them, and ``unpickling`` reads them. ``exceptions`` and ``opaque_values`` build on these. The reader
chooses which version of a class to use: a replica by ``class_resolution``, and a caller by ``caller_classes``.
A call with plain arguments needs only ``arguments``, which loads no pickler.
"""
