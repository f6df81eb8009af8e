"""Every error that can reach a user is exported as ``concoord.<name>``."""

from __future__ import annotations

import importlib
import pickle
import pkgutil
from collections.abc import Iterator

import concoord_ray as concoord
from concoord_ray.errors import ConcoordError

#: Errors that never reach users, and the code that handles them.
INSIDE = {
    "StorageBusy": "A role goes around the directory or tries again (storage.places, actors), a retirement logs it.",
    "StaleCopy": "An acceptor, which does not start from that directory.",
    "HandshakeFailed": "A connection; it is logged, and tried again.",
    "_NotReady": "fetch_ticket, which asks again.",
    "TLSFailed": "A connection.",
    "OtherFormat": "The search for data on the disks, which reports it as a refusal to start.",
    "ClaimLost": "init, which looks at the archive again. To users it is a ConfigurationError.",
    "WrongMember": "A connection.",
}


def kinds(of: type[ConcoordError] = ConcoordError) -> Iterator[type[ConcoordError]]:
    """Return all error classes of the package."""
    for module in pkgutil.walk_packages(concoord.__path__, "concoord_ray."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    pending = [of]
    while pending:
        kind = pending.pop()
        yield kind
        pending += [each for each in kind.__subclasses__() if each.__module__.startswith("concoord_ray.")]


def test_errors_that_can_reach_users_are_exported() -> None:
    named = {kind.__name__ for kind in kinds() if getattr(concoord, kind.__name__, None) is kind}
    assert {kind.__name__ for kind in kinds()} == named | INSIDE.keys()
    assert not named & INSIDE.keys()
    assert named <= set(concoord.__all__)


def test_exported_errors_can_be_pickled() -> None:
    """Ray pickles errors that a replica or a gateway raises."""
    for kind in kinds():
        if kind.__name__ not in INSIDE:
            error = kind("what it says")
            again = pickle.loads(pickle.dumps(error))
            assert type(again) is kind
            assert (str(again), vars(again)) == (str(error), vars(error))
