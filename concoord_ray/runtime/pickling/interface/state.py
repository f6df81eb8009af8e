"""The objects of a replica as bytes: for snapshots, and for upgrades. Only the state machine imports this module.

The docstring of ``pickling`` states what survives, what is lost and what is refused. The unit of pickling is a
**group**: one object, or locks that share state. Its data are saved apart from its code, so that they can be loaded
with other code.

**Code**

- A ``Code`` is a user's class with all that it uses, including the globals and class attributes that methods change.
- The ``Library`` has each ``Code`` once, for as long as a group uses it. A snapshot has it as a ``StoredCode``.

**Snapshots**

- A ``Writer`` pickles the data of groups, and then their code. If it fails, its error names the object and attribute.
- A ``Reader`` loads a group's data with the code that they were written with. It returns them as a ``Loaded``.
- ``Writer.write_plain`` pickles many small objects as one **pack**, without running user code. ``load_plain`` loads a
  pack. If that would run user code, ``split_plain`` turns it into separate data for a ``Reader``.
- ``saving`` is the context in which to do anything else that may run a user's ``__getstate__``. It fixes the clocks.

**Upgrades** work on a copy, so a refusal changes nothing.

- A ``Rebuild`` pickles a group, and loads a copy with new classes, which it matches by name. It raises ``WouldShare``
  if the keys of a family have to be copied one by one. If the copy fails to load, ``refuse_misfit`` explains why.
- ``carry_cached_results`` gives unedited functions their cached results, and names those whose results would be lost.
- ``Checks`` collects the reasons why stored values, tasks or timers would break after ``migrate``. It compares each
  object with a ``Before``: its old class and attributes.

**Probes** look at an object as a snapshot would, and save nothing.

- ``check_picklable`` raises a TypeError that names the attribute which a snapshot could not hold.
- ``is_savable`` asks that about one value, and tries only its beginning.
- ``keeps_identity`` tells whether a ``ContextVar`` will be the same variable after a restore.
- ``size_of`` measures an object, up to a limit.
- ``opaque_classes_in`` lists the classes of the values that a container keeps pickled.
- An ``ObjectPickle`` records an object at one moment, to tell later which attributes have changed.
"""

from concoord_ray.runtime.pickling.groups.cached_results import carry_cached_results
from concoord_ray.runtime.pickling.groups.class_replacement import Rebuild, WouldShare
from concoord_ray.runtime.pickling.groups.group_data import Loaded, Reader, Writer
from concoord_ray.runtime.pickling.groups.group_picklers import saving
from concoord_ray.runtime.pickling.groups.object_changes import ObjectPickle
from concoord_ray.runtime.pickling.groups.plain_objects import load_plain, split_plain
from concoord_ray.runtime.pickling.groups.upgrade_checks import Before, Checks, refuse_misfit
from concoord_ray.runtime.pickling.state.probe_pickling import check_picklable, is_savable, opaque_classes_in, size_of
from concoord_ray.runtime.pickling.user_code.inner_values import keeps_identity
from concoord_ray.runtime.pickling.user_code.user_code import Code, Library, StoredCode

__all__ = [
    "Before",
    "Checks",
    "Code",
    "Library",
    "Loaded",
    "ObjectPickle",
    "Reader",
    "Rebuild",
    "StoredCode",
    "WouldShare",
    "Writer",
    "carry_cached_results",
    "check_picklable",
    "is_savable",
    "keeps_identity",
    "load_plain",
    "opaque_classes_in",
    "refuse_misfit",
    "saving",
    "size_of",
    "split_plain",
]
