"""The users' classes: what is sent with them, and whether two processes have the same code.

An ensemble outlives its drivers. So code that is not installed is sent **by value**, with its bytecode and with all
classes, functions and globals that it uses. Libraries are sent by name, and each replica imports them.

**What is sent**

- ``goes_by_value`` decides that for a class, function or module, and ``register_if_by_value`` for a whole package.
  ``came_by_value`` tells whether this process has actually sent or received a class that way.
- ``code_used_by`` lists the classes and functions that are sent with a class, and ``sent_functions`` only the
  functions. ``variables_of`` returns the globals, defaults and closure that are sent with one function.
- ``required_packages`` lists the libraries that the replicas need for a class.
- ``constructor_fields`` lists the fields of a dataclass or the like, by which a value converts to another version.

**Sending a class**

- ``is_complete`` tells whether all its globals are defined yet. While its module is running they may not be.
- ``make_replicable`` replaces an ``lru_cache`` or a ``cached_property`` by one whose results are replicated state.
- ``attach_sources`` adds the text of its async functions, which replicas recompile so that a snapshot can hold them.
- ``encode_class`` pickles it as it is now, or raises a TypeError that names the variable at fault. For a class that is
  new or was changed, ``encode_with_sources`` first attaches the sources, and renews its version.
- ``unloadable_variable`` names a variable that could be pickled, but that a replica has failed to load.
- ``OtherPython`` is the error for stored code that another version of Python has compiled.

A **version** is a hash of all that is sent by value, without line numbers and file names. So editing a helper function
makes a new version of each class that uses it. ``version_of`` returns the version of a class. ``received_version``
returns it only if the class was unpickled, which on a replica is how to tell a user's class from a library's.

A version may also change with a patch of Python, or with a library. A **fingerprint** hashes only what the user wrote.
Code has several, and is unedited if it shares any of them.

- ``fingerprints_of_parts`` returns those of a class, and of each variable that it mutates. If an object has only the
  digests of those variables, ``fingerprints_of_tables`` turns them into fingerprints.
- ``fingerprints_without`` covers a class without some classes that it uses, and ``fingerprint_of_functions`` without
  the values of its globals and defaults.
- ``have_same_code`` compares two classes or functions that a replica has unpickled.
- ``migrate_fingerprints`` identifies an upgrade's ``migrate`` function.
- ``PickledClasses`` loads and compares the classes that an object has sent back, if it has recorded no fingerprints.
- ``hashes_of_code`` covers just the given bytecode, for ``durable_map``, which has its own rules for what code uses.
"""

from concoord_ray.runtime.pickling.class_comparison import (
    PickledClasses,
    fingerprints_of_parts,
    fingerprints_of_tables,
    migrate_fingerprints,
)
from concoord_ray.runtime.pickling.class_encoding import attach_sources, encode_with_sources, is_complete
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_fingerprints import (
    fingerprint_of_functions,
    fingerprints_without,
    hashes_of_code,
    have_same_code,
)
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    OtherPython,
    code_used_by,
    received_version,
    required_packages,
    sent_functions,
    version_of,
)
from concoord_ray.runtime.pickling.class_versions.schema_evolution import constructor_fields
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value, register_if_by_value
from concoord_ray.runtime.pickling.function_caches import make_replicable
from concoord_ray.runtime.pickling.paths import came_by_value
from concoord_ray.runtime.pickling.state.probe_pickling import unloadable_variable
from concoord_ray.runtime.pickling.values.values import encode_class

__all__ = [
    "OtherPython",
    "PickledClasses",
    "attach_sources",
    "came_by_value",
    "code_used_by",
    "constructor_fields",
    "encode_class",
    "encode_with_sources",
    "fingerprint_of_functions",
    "fingerprints_of_parts",
    "fingerprints_of_tables",
    "fingerprints_without",
    "goes_by_value",
    "hashes_of_code",
    "have_same_code",
    "is_complete",
    "make_replicable",
    "migrate_fingerprints",
    "received_version",
    "register_if_by_value",
    "required_packages",
    "sent_functions",
    "unloadable_variable",
    "variables_of",
    "version_of",
]
