"""Wait until the archive, the ensemble's copy in object storage, has every acknowledged call.

The leader writes the archive. It reports the archive as **verified** up to a slot once it has archived the slots below,
and has checked that every file that a restore needs exists.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.sleep_and_wake import Sleeper
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, OutcomeUnknown
from concoord_ray.errors.advice import advise_new_setting
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.protocol.commands import Flush

_POLL_S = 0.005
_PROBE_INTERVAL_S = 0.5


def await_archive(client: Client, timeout_s: float, is_gone: Callable[[], bool] = lambda: False) -> None:
    """Wait until the archive has every call acknowledged so far, and is verified to be complete, as ``flush`` promises.

    This needs no Ray, because the leader's archive reports reach the client with the list of the members' addresses.
    While it waits, it polls ``is_gone`` (whether the ensemble has died), and raises OutcomeUnknown if that is true.
    """
    name = client.boot.name
    if not client.boot.config.archive:
        raise ConfigurationError(
            f"The ensemble {name!r} has no archive to flush to. It can get one as follows. "
            f"{advise_new_setting(name, archive=...)}"
        )
    requests = client.tracker.requests
    # ``is_flushed`` tells the exit hook that all changes by this process are archived. Each new change clears it.
    was_flushed = requests.is_flushed
    requests.is_flushed = True  # Set before the wait, so that another thread's change meanwhile clears it.
    call = PendingCall(Flush(), timeout_s=timeout_s)  # Its reply is the log slot that the archive must reach.
    try:
        client.begin(call)
        _await_flush(client, call, timeout_s, is_gone)
    except BaseException:
        requests.is_flushed &= was_flushed  # Roll back, but leave the flag cleared if a change has cleared it.
        client.cancel(call)
        raise


def _await_flush(client: Client, call: PendingCall, timeout_s: float, is_gone: Callable[[], bool]) -> None:
    """Wait for the ``Flush`` command's slot, and then until the leader reports the archive as verified up to that slot.

    Raises OutcomeUnknown if the ensemble is gone or another cluster has fenced it, and ArchiveUnavailable on timeout.
    """
    until_s = time.monotonic() + timeout_s
    name = client.boot.name
    while not call.wait(_PROBE_INTERVAL_S):
        if is_gone():
            raise OutcomeUnknown(f"The ensemble {name!r} has ended before the flush.")
    slot = call.result()
    sleeper = Sleeper()  # Unlike ``time.sleep``, it lets a waiting Ray task release its CPU.
    probe_at_s = time.monotonic() + _PROBE_INTERVAL_S
    while True:
        report = archive_requests.best_report(client.directory.members)
        if report is not None and (report.checked_slot >= slot or report.is_released):  # Or it has the final state.
            return
        fenced = "" if report is None else report.fenced  # A text, if another cluster has claimed the archive.
        if fenced or client.is_closed:
            reason = fenced or "It was stopped, or this process has left it."
            raise OutcomeUnknown(f"The archive of {name!r} may lack what was acknowledged. {reason}")
        if time.monotonic() > until_s:
            reason = "There is no leader." if report is None else report.error or "The store is slow."
            raise ArchiveUnavailable(f"The archive of {name!r} is still behind after {timeout_s:g} s. {reason}")
        if time.monotonic() > probe_at_s:
            if is_gone():
                raise OutcomeUnknown(f"The ensemble {name!r} has ended during the flush.")
            probe_at_s = time.monotonic() + _PROBE_INTERVAL_S
        sleeper.sleep(_POLL_S)
