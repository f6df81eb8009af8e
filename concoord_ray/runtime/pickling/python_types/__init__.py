"""Support for the types of Python and of libraries that pickle refuses, or restores with losses.

A restored replica must behave as the original does, down to the order of its sets and the memory that its arrays share.
"""
