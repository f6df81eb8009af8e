"""End the quarantine of an object: ``resume``."""

from __future__ import annotations

import functools
import logging
from typing import Any

from concoord_ray.api.objects.lookup import handle_of, present_id
from concoord_ray.api.outgoing_calls import claim_calls, start_missing_dispatchers
from concoord_ray.client.call_sites import own_site
from concoord_ray.on_ray.caller.handle import Handle, SpreadHandle
from concoord_ray.protocol.commands import DiscardCalls, Resume
from concoord_ray.protocol.outgoing import Grounds
from concoord_ray.runtime.typed import Family, Typed

logger = logging.getLogger(__name__)


def resume(
    target: str | int | Handle[Any] | Typed | Family[Any], *, discard_calls: bool = False, ensemble: str | None = None
) -> Handle[Any]:
    """End the quarantine of an object, given by name, id or handle, and of the objects that were quarantined with it.

    ```py
    print(concoord.inspect("orders").fault)  # Says why the object is quarantined.
    orders = concoord.resume("orders")
    ```

    The object continues with the same code from its last good state. That is the state before the faulty call.
    Holders whose sessions are alive keep what they hold. Returns the handle. Safe to repeat.

    If the fault appeared during a replay of the log, later calls to the object may have been answered already. These
    calls were kept, and are executed first. ``discard_calls=True`` drops them instead, **which loses their changes**.

    After ``restore``, or a ``recover`` that went back in time, this also lets the object's held calls leave.
    Calls that wait for a job with files go too: with this job's files if it has any, and else without.

    Raises Quarantined if the state still cannot be loaded, or a kept call still fails.
    """
    handle = handle_of(target, ensemble)
    if isinstance(handle, SpreadHandle):
        handle.concoord_in_each("resume", functools.partial(resume, discard_calls=discard_calls))
        return handle
    client = handle.concoord_connection().client
    object_id = present_id(handle)
    if object_id is None:
        return handle
    n_discarded = client.call(DiscardCalls(object_id)) if discard_calls else 0
    if n_discarded:
        logger.warning("%r has lost the changes of up to %d calls, as discard_calls=True asked", handle, n_discarded)
    client.call(Resume(object_id, own_site(), releases_calls=True))
    claim_calls(handle.concoord_connection(), object_id, Grounds.RESUME)
    start_missing_dispatchers(handle.concoord_connection())
    return handle
