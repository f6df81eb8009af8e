"""Save live Python objects as bytes, for a process whose code may differ, and tell whether two of them are equal.

**The contract.** A replica that has loaded a snapshot behaves exactly like one that has executed the whole log.

*What survives a snapshot* is all that pickle keeps, and also:

- **Sharing within a group**, which is one object, or locks that share state. A NumPy view still shares its base's
  memory, a tensor its storage, and nested functions their variables. A view of a global or of a class attribute stays
  shared too. Other sharing between groups becomes a copy, and so do pandas tables.
- **The order of a set**, now and after later changes, since its hash table is saved. An ensemble has one hash seed, and
  instances of users' classes hash by a saved number (``runtime.hash_numbers``). Under another seed or Python a set may
  get another order, which is again the same on all replicas. The exception is a set of functions, classes or other
  objects that hash by address, whose order may differ between replicas.
- The position of a sequence's iterator, suspended async methods, weak references, ``threading`` locks, the results in
  ``functools`` caches, and sentinels such as ``MISSING = object()``.
- **The users' code**, with what methods have changed in its globals and class attributes. It is stored once, apart from
  the data, so editing a source file changes no object. An argument of an edited class becomes an instance of the
  object's version, if each field that only one version has is at its default. Otherwise the call raises if the object's
  code uses the class, and else the value keeps its own version. Only an upgrade loads data with other classes, which it
  matches by name. Installed libraries are stored by name, and must be importable where the snapshot is loaded.

*What is lost:* tracebacks, the identity of a NaN, and what a user's ``__getstate__`` leaves out. A cached result or an
exception's context is dropped if it cannot be pickled.

*What is refused:* open files, threads, memoryviews, views and iterators of dicts and sets, a tensor that shares memory
with a NumPy array, and a global that holds a replicated object, or its lock or task. An object that has one of these
cannot be created or upgraded. If a method stores one later, the object is quarantined with an error that names the
attribute, and is saved incompletely, for an upgrade to repair. Stored code loads only in its own version of Python; the
data load in any, with an upgrade.

*What is the same on every replica:* the loaded values, the versions of classes, the hashes of instances, the clocks
that ``__getstate__`` and ``__setstate__`` see, and all digests. The bytes of a pickle are not, so compare digests.

**Other folders import only the four modules of** ``interface``, which explain their names:

- ``values``: arguments, results and exceptions. Behind it are the folder ``values``, and ``changed_arguments``.
- ``classes``: code and its versions. Behind it are ``class_versions``, ``class_encoding`` and ``class_comparison``.
- ``state``: snapshots and upgrades. ``groups`` writes and reads the data of objects, and ``user_code`` their classes.
  The folder ``state`` has their base pickler, and finds what cannot be pickled.
- ``digests``: hashes that compare replicas, or the arguments of calls. Behind it is the folder ``digests``.

``ray_types`` has the stand-ins for Ray's types, and ``python_types`` the types that pickle refuses, or would not
restore faithfully. The other modules are shared: ``value_parts`` decomposes a value for every kind of hash, and
``paths`` names the attribute that leads to a value.

Replies, stored digests and callers of other releases name some of these modules, so read ``protocol.tags`` before
moving one. What depends on a version of CPython is in ``interpreter.cpython``, and on a tool in
``runtime.known_tools``.
"""
