"""Keep what pickle refuses or loses of Python's own types, and of those of libraries.

A restored replica must behave as the original does, down to the order of its sets and the memory that its arrays share.
"""
