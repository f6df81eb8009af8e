"""Wait until the archive has every call that has returned."""

from __future__ import annotations

import time

from concoord_ray.client.client_thread import Client
from concoord_ray.client.sleep_and_wake import Sleeper
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, OutcomeUnknown
from concoord_ray.errors.advice import advise_new_setting
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.protocol.commands import Flush

_LOOK_AGAIN_S = 0.02


def await_archive(client: Client, timeout_s: float) -> None:
    """Wait until the archive has every call that has been acknowledged so far, and is whole: see ``flush``.

    It needs no Ray, because the leader's reports on the archive reach the client in the directory.
    """
    until_s = time.monotonic() + timeout_s
    name = client.boot.name
    if not client.boot.config.archive:
        raise ConfigurationError(
            f"The ensemble {name!r} has no archive to flush to. It can get one as follows. "
            f"{advise_new_setting(name, archive=...)}"
        )
    slot = client.call(Flush(), timeout_s=timeout_s)
    sleeper = Sleeper()
    while True:
        report = archive_requests.best_report(client.directory.members)
        if report is not None and (report.checked_slot >= slot or report.is_released):
            return
        fenced = "" if report is None else report.fenced
        if fenced or client.is_closed:
            reason = fenced or "It was stopped, or this process has left it."
            raise OutcomeUnknown(f"The archive of {name!r} may lack what was acknowledged. {reason}")
        if time.monotonic() > until_s:
            reason = "There is no leader." if report is None else report.error or "The store is slow."
            raise ArchiveUnavailable(f"The archive of {name!r} is still behind after {timeout_s:g} s. {reason}")
        sleeper.sleep(_LOOK_AGAIN_S)
