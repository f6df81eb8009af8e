"""All knowledge of CPython's bytecode, and of the layout of its objects in memory. Both change with each version.

Support for a new Python begins here, and ``tests/package/test_house.py`` lists what is left elsewhere. These modules
import nothing of the package but each other.

**Bytecode.** A class may have no source, so the package reads its bytecode instead:

- ``code_objects``: whether a function can suspend, and which of its parts identify it.
- ``variable_uses``: which globals and attributes it reads and changes.
- ``instructions``: its loads, stores and calls, in one form for all versions.
- ``data_flow``: what it does to which expressions. ``control_flow``: what it does to ``self`` on every path.
- ``value_uses``: whether a statement changes a value. ``result_uses``: whether it returns or awaits a call's result.

**Memory.** Each write is first tried on throwaway values, and ``tests/environments/test_probes.py`` tests the probes:

- ``set_layouts``: the hash table of a set.
- ``object_fields``: the position of an iterator, and an object's ``__dict__``.
- ``stdlib_patches``: the C function behind a builtin, and the attributes of a class that is written in C.
- ``hash_of_none``: a class's hash function.
"""
