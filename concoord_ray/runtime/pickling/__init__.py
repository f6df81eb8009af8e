"""Turn values, exceptions and classes into bytes and back, between processes that have different code.

- **Arguments and results** are written by ``values`` and read by ``unpickling``. ``exceptions`` and ``opaque_values``
  build on these. A call with plain arguments needs only ``arguments`` and ``references``, which load no pickler.
- **Classes** travel with their bytecode (``sent_by_value``) and a version (``code_versions``, with
  ``pydantic_models``). The reader then chooses which class to use: a replica by ``class_resolution``, and a caller by
  ``caller_classes``.
- **Replicated state** is written by ``state``. A restored replica must behave as the original does, so ``aliasing``,
  ``corrections``, ``dropped_attributes``, ``library_sentinels``, ``set_layouts`` and ``weak_references`` keep what
  pickle would lose. ``trial_pickling`` finds what cannot be kept.
- **Hashes** tell whether values in different processes are equal. ``value_parts`` takes a value apart for
  ``state_digests``, ``result_digests`` and ``fingerprints``. ``code_digests`` has a fixed rule, for versions.
"""
