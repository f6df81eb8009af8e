"""Serialization of values, exceptions and classes between processes that may have different code.

- ``values``: arguments, results and exceptions.
- ``state``: replicated state, for snapshots and copies.
- ``class_versions``: which classes are sent with their bytecode, and whether two classes have the same code.
- ``digests``: whether values in different processes are equal.
- ``python_types`` and ``ray_types``: the types that pickle refuses, or would not restore faithfully.

The top-level modules are shared by those subpackages. For example, ``value_parts`` decomposes a value for every kind of
hash, and ``paths`` names the attribute through which a value is reached.
"""
