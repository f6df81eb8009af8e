"""End the quarantine of an object: ``resume``."""

from __future__ import annotations

import functools
import logging
from typing import Any

from concoord_ray.api.objects.lookup import current_object_id, handle_of
from concoord_ray.api.outgoing_calls import claim_calls, start_missing_dispatchers
from concoord_ray.client.call_sites import current_site
from concoord_ray.on_ray.caller.handle import Handle, SpreadHandle
from concoord_ray.protocol.commands import DiscardCalls, Resume
from concoord_ray.protocol.outgoing import Grounds
from concoord_ray.runtime.typed import Family, Typed

logger = logging.getLogger(__name__)


def resume(
    target: str | int | Handle[Any] | Typed | Family[Any], *, discard_calls: bool = False, ensemble: str | None = None
) -> Handle[Any]:
    """End the quarantine of an object, and of any objects that were quarantined with it.

    An object is quarantined when its code crashes or hangs, or its state cannot be saved or loaded. It resumes with the
    same code, from its state before the faulty call. Holders whose sessions are alive keep their grants. Safe to retry.

    This also sends the object's outgoing calls that were held back after ``restore``, or after a ``recover`` to an
    earlier state. Calls that are waiting for a job's ``working_dir`` or ``py_modules`` are sent too, using this job's
    if it has any.

    Args:
        target: The object's name, id or handle, or a family.
        discard_calls: If the fault occurred during a replay of the log, later calls to the object may have been
            answered already. By default they are executed again first. True discards them, **which loses their
            changes**.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    Returns:
        The object's handle.

    Raises:
        Quarantined: If the state still cannot be loaded, or if a replayed call fails again.

    Examples:
        ```py
        print(concoord.inspect("orders").fault)  # Says why the object is quarantined.
        orders = concoord.resume("orders")
        ```
    """
    handle = handle_of(target, ensemble)
    if isinstance(handle, SpreadHandle):
        handle.concoord_in_each("resume", functools.partial(resume, discard_calls=discard_calls))
        return handle
    client = handle.concoord_connection().client
    object_id = current_object_id(handle)
    if object_id is None:
        return handle
    n_discarded = client.call(DiscardCalls(object_id)) if discard_calls else 0
    if n_discarded:
        logger.warning("%r has lost the changes of up to %d calls, as discard_calls=True asked", handle, n_discarded)
    client.call(Resume(object_id, current_site(), releases_calls=True))
    claim_calls(handle.concoord_connection(), object_id, Grounds.RESUME)
    start_missing_dispatchers(handle.concoord_connection())
    return handle
