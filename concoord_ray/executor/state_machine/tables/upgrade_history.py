"""The history of an object's upgrades, beyond the ids in ``Record.past_classes``. See ``protocol.deployments``."""

from __future__ import annotations

import msgspec

from concoord_ray.protocol.deployments import Fingerprints


class UpgradeHistory(msgspec.Struct, frozen=True, array_like=True):
    """The code that upgrades have given an object or a family. A key's object has none."""

    #: The fingerprints of the current version of each part that an upgrade has sent, by the part's name.
    current: dict[str, Fingerprints] = {}
    #: The fingerprints of the versions that were replaced.
    past: Fingerprints = ()
    #: The user's latest release, and the ``ObjectInfo.version`` that it gave the object.
    release: str = ""
    release_version: int = 0
    #: The fingerprints of the ``migrate`` function that ran last.
    last_migrate: Fingerprints = ()
    #: The ``Deployment.spares`` of the current release. The first value of such a class gets this version of it.
    spares: dict[str, bytes] = {}

    def release_of(self, version: int) -> str:
        """Return the release of an object that now has this version, for users. Empty if it has none."""
        is_superseded = self.release and version != self.release_version
        return f"{self.release} (upgraded since without release=)" if is_superseded else self.release


NO_HISTORY = UpgradeHistory()
