"""Ensembles for users' tests. ``pytest_plugin`` provides them as fixtures.

- ``in_process``: ``local()``, an ensemble inside the test's own process, without Ray.
- ``replica``: the single replica of such an ensemble. ``object_refs``: the ObjectRefs of its calls.
- ``clock``: the virtual clock of such ensembles, and the rule by which it advances.
- ``held_locks``: transfers a method's ``threading.RLock`` between threads.
- ``changing_reads``: detects a ``@readonly`` method that mutates its object.
- ``restarts``: implements ``restart_every_call``.
- ``mocks``: lets replicated methods in such an ensemble use the test's mocks.
- ``shared_ensembles``: real ensembles, which the tests of one pytest process share. Only this module needs pytest.
- ``faults``: kills the members of a real ensemble.
"""

from concoord_ray.testing.faults import Faults
from concoord_ray.testing.in_process import LocalEnsemble, local

__all__ = ["Faults", "LocalEnsemble", "local"]
