"""Hashes that tell whether values in different processes are equal. Pickles cannot: those of equal values may differ.

An object counts by what its pickle would contain, without cached properties. An array, table or tensor counts by its
items and labels, whatever its memory layout; ``is_array_or_table`` recognizes such a class.

**Exact hashes** must never take different values for equal, since a call would then be dropped. So they read all of a
value, or raise ``NoFingerprint``. They are stored, and never change between releases.

- ``fingerprint_of_arguments`` hashes a call's arguments for an idempotency key. A handle counts by its object's id.
- An ``ExactHasher`` hashes any value, with hooks that name its classes and normalize its parts. ``qualified_name``
  gives a class the same name in a program and in its Ray tasks.

**Digests of replicas** must never take equal values for different, since an object would then be quarantined. So they
leave out what they cannot read, and what a read or a restore may change. Their work is bounded, and is counted alike on
all replicas.

- A ``Sampler`` digests a sample of an object, which a seed chooses. Given two of its digests that differ,
  ``find_divergent_attribute`` names the attribute.
- ``digest_graph`` digests all of an object, unless it is too large.
- A ``ResultHasher`` digests the result of a call. The log stores this digest, so it too must outlast a release.
- ``replicated_attributes`` returns those attributes of a plain instance that all replicas have, without running user
  code, for any other figure on which they must agree.
"""

from concoord_ray.runtime.pickling.digests.array_and_table_parts import is_array_or_table
from concoord_ray.runtime.pickling.digests.fingerprints import (
    ExactHasher,
    NoFingerprint,
    fingerprint_of_arguments,
    qualified_name,
)
from concoord_ray.runtime.pickling.digests.replicated_attributes import replicated_attributes
from concoord_ray.runtime.pickling.digests.result_digests import ResultHasher
from concoord_ray.runtime.pickling.digests.state_digests import Sampler, digest_graph, find_divergent_attribute

__all__ = [
    "ExactHasher",
    "NoFingerprint",
    "ResultHasher",
    "Sampler",
    "digest_graph",
    "find_divergent_attribute",
    "fingerprint_of_arguments",
    "is_array_or_table",
    "qualified_name",
    "replicated_attributes",
]
