"""Ensembles for users' tests. ``pytest_plugin`` offers them as fixtures.

- ``in_process``: ``local()``, an ensemble inside the test's own process, without Ray.
- ``replica``: the one replica of such an ensemble. ``object_refs``: the ObjectRefs of its calls.
- ``clock``: the clock of such ensembles, and the rule by which it moves.
- ``held_locks``: a method's ``threading.RLock`` goes from thread to thread.
- ``changing_reads``: notices a ``@readonly`` method that changes its object.
- ``restarts``: what ``restart_every_call`` does.
- ``mocks``: lets replicated methods in such an ensemble use the test's mocks.
- ``shared_ensembles``: real ensembles, which the tests of one pytest process share. Only this module needs pytest.
- ``faults``: kills the members of a real ensemble.
"""

from concoord_ray.testing.faults import Faults
from concoord_ray.testing.in_process import LocalEnsemble, local

__all__ = ["Faults", "LocalEnsemble", "local"]
