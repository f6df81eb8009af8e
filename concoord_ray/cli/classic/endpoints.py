"""Service discovery: a replicated list of an ensemble's *endpoints*, the fixed addresses where clients can join it.

A client fetches its connection details (a ``Ticket``) from an endpoint. Entries are ephemeral, as in ZooKeeper: each
lasts as long as the session that added it. ``concoord nameserver`` publishes the list by DNS, and lists itself too.
"""

from __future__ import annotations

import hashlib
import logging
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

from typing_extensions import override

from concoord_ray.client.client_thread import Client
from concoord_ray.errors import ConcoordError, NoSuchObject
from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.commands import About, Call, Create, Lookup, MethodFlag, ObjectInfo
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import method_flags, readonly
from concoord_ray.runtime.pickling.interface.classes import encode_class
from concoord_ray.runtime.primitives import Primitive

logger = logging.getLogger(__name__)

#: The name of the ``Endpoints`` object in every ensemble.
NAME = "concoord.endpoints"
_OWNER = "endpoints"
_POLL_INTERVAL_S = 2.0
#: The number of consecutive failures before a warning is logged. A failover causes one or two.
_WARN_AFTER_FAILURES = 3
_CALL_TIMEOUT_S = 5.0


@stored("Served")
class Served(NamedTuple):
    """The address of an endpoint, and the name of the object that its ``Ticket``s are for ("" for none).

    If ``domain`` is set, the address is instead that of a nameserver for this domain.
    """

    host: str
    port: int
    object_name: str = ""
    domain: str = ""


@stored("Leased")
class _Leased(Primitive):
    """The addresses in ``Endpoints``, by the session that added them. An address is removed when its session ends."""

    def __init__(self) -> None:
        self.served: dict[Scope, dict[tuple[str, int], Served]] = {}

    @override
    def _release_scope(self, scope: Scope) -> None:
        self.served.pop(scope, None)


@stored("Endpoints")
class Endpoints:
    """A replicated list of the addresses of an ensemble's endpoints, which serve ``Ticket``s, and of its nameservers.

    Members listen on ports that change with every restart, so clients that connect by name need the fixed addresses of
    the terminals, the processes that run ``concoord replica -a HOST -p PORT``. Each terminal keeps its address listed
    with a ``Listing``. The list is a replicated object in the ensemble itself. An address is removed when its
    terminal's session ends: at once if the process's death is detected, and otherwise within ``session_ttl_s``.
    """

    def __init__(self) -> None:
        self._leased = _Leased()

    def __repr__(self) -> str:
        return f"<Endpoints {', '.join(f'{served.host}:{served.port}' for served in self.listed())}>"

    def add(self, host: str, port: int, object_name: str, domain: str = "") -> None:
        """List an address until the caller's session ends. Safe to repeat."""
        call = current()
        self._leased.served.setdefault(call.owner.scope, {})[host, port] = Served(host, port, object_name, domain)
        call.effects.record_holder(call.owner.scope, self._leased)

    def remove(self, host: str, port: int) -> None:
        """Remove an address that the caller's own session has listed."""
        self._leased.served.get(current().owner.scope, {}).pop((host, port), None)

    @readonly
    def listed(self) -> list[Served]:
        """Return all distinct addresses, sorted. If two sessions list an address, the later session's entry wins."""
        latest = {address: entry for served in self._leased.served.values() for address, entry in served.items()}
        return [latest[address] for address in sorted(latest)]

    @readonly
    def has(self, host: str, port: int, object_name: str, domain: str = "") -> bool:
        """Return whether the caller's own session lists this address with this object and domain."""
        served = self._leased.served.get(current().owner.scope, {})
        return served.get((host, port)) == Served(host, port, object_name, domain)


class Listing:
    """Keeps one address in the ensemble's ``Endpoints`` list until ``close`` is called or this process ends.

    ``client`` returns this process's client of the ensemble, which may be a different client after a recovery. A thread
    checks the list every two seconds, and adds the address again if it is missing, as after the session has expired.
    """

    def __init__(
        self, client: Callable[[], Client], host: str, port: int, object_name: str = "", domain: str = ""
    ) -> None:
        """List the address. ``host`` must be an IP address that clients can dial, not a wildcard."""
        self._client = client
        self._served = Served(host, port, object_name, domain)
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._renew_loop, name=f"concoord-listing-{port}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Remove the address from the list. If the ensemble does not answer in time, the session's end removes it."""
        self._is_closed.set()
        self._thread.join(_CALL_TIMEOUT_S)
        served = self._served
        try:
            client = self._client()
            _call(client, _find(client), "remove", served.host, served.port)
        except ConcoordError as error:
            logger.info("%s:%d stays listed until the session ends: %s", served.host, served.port, error)

    def _renew_loop(self) -> None:
        """Until closed, periodically add this address again if it is missing, as after the session has expired."""
        failures = 0
        while not self._is_closed.is_set():
            try:
                client = self._client()
                info = _find_or_create(client)
                if not _call(client, info, "has", *self._served):  # A read, so polling adds nothing to the log.
                    _call(client, info, "add", *self._served)
                failures = 0
            except ConcoordError as error:
                failures += 1
                if failures == _WARN_AFTER_FAILURES:  # Warn once, and not for a mere failover.
                    text = "%s:%d is not listed in its ensemble, trying again: %s"
                    logger.warning(text, self._served.host, self._served.port, error)
            self._is_closed.wait(_POLL_INTERVAL_S)


def find_endpoints(client: Client) -> list[Served]:
    """Return the current addresses of the ensemble's endpoints and nameservers. Linearizable.

    Raises ``ConcoordError`` if the ensemble does not reply in time.
    """
    try:
        served: list[Served] = _call(client, _find(client), "listed")
    except NoSuchObject:  # Nothing was ever listed.
        if client.is_gone:  # The whole ensemble was shut down or replaced, which raises the same error.
            raise
        return []
    return served


def _find(client: Client) -> ObjectInfo:
    info: ObjectInfo = client.call(Lookup(NAME), readonly=True, timeout_s=_CALL_TIMEOUT_S)
    return info


def _find_or_create(client: Client) -> ObjectInfo:
    """Return the description of the ensemble's ``Endpoints`` object, creating that object if it does not exist."""
    try:
        return _find(client)
    except NoSuchObject:
        if client.is_gone:  # The whole ensemble was shut down or replaced, which raises the same error.
            raise
    encoded = encode_class(Endpoints)  # Build the command by hand, since this process may have no Ray.
    class_id = hashlib.blake2b(encoded, digest_size=16).digest()
    creation = Create(
        name=NAME,
        get_if_exists=True,  # Other processes may be creating it at the same time.
        class_id=class_id,
        class_name=Endpoints.__name__,
        cls=encoded,
        methods=method_flags(Endpoints),
        args=encode_arguments((), {}),
        owner=_OWNER,  # Identifies the caller, as a thread's or task's name normally does.
        origin=f"{Endpoints.__module__}.{Endpoints.__qualname__}",  # An existing object must be of this class.
        about=About(class_id),
    )
    info: ObjectInfo = client.call(creation, timeout_s=_CALL_TIMEOUT_S)
    return info


def _call(client: Client, info: ObjectInfo, method: str, *args: Any) -> Any:
    flags = MethodFlag(info.methods[method])
    return client.call(
        Call(info.object_id, method, _OWNER, encode_arguments(args, {})),
        readonly=bool(flags & MethodFlag.READONLY),
        timeout_s=_CALL_TIMEOUT_S,
        flags=flags,
    )
