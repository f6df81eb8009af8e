"""The arguments, results and exceptions of calls, as bytes.

``values`` pickles them and ``unpickling`` unpickles them. ``exceptions`` and ``opaque_values`` build on both. The
reader chooses which version of a class to use: see ``class_resolution`` for replicas, and ``caller_classes`` for
callers.
"""
