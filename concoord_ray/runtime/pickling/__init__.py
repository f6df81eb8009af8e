"""Turn values, exceptions and classes into bytes and back, between processes that have different code.

- ``values``: arguments, results and exceptions.
- ``state``: replicated state, for snapshots and copies.
- ``class_versions``: which classes travel with their bytecode, and whether two of them are the same.
- ``digests``: whether values in different processes are equal.
- ``python_types`` and ``ray_types``: the types that pickle refuses, or would not bring back as they were.

The modules here serve several of those. ``value_parts`` takes a value apart for every kind of hash, and ``paths`` names
the attribute through which a value is reached.
"""
