"""A client's connection to its node's gateway, the actor that resolves ``ObjectRef``s and detects process deaths.

The ref of a slow call belongs to a ``collect`` task on the gateway, whose task id is the call's *key*. The client posts
the result under that key, and retains it until the ref has resolved, in case the gateway restarts.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable

from concoord_ray.client.calls import has_handles, portable
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.process_watching import start_time
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.errors import FrameTooLarge
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.net.sockets import is_here
from concoord_ray.roles.messaging.messenger import Messenger
from concoord_ray.roles.messaging.wire import Post, RefUpdate, WatchProcess

#: Longest interval between a client's ``RefUpdate`` messages.
_UPDATE_INTERVAL_S = 1.0
#: An upper bound for the size of a key in a message.
_KEY_BYTES = 64
#: Time that an idle client stays connected.
_LINGER_S = 1.0


class GatewayConnection:
    """A process's side of its node's gateway. Runs on the client's loop; other threads may read its attributes."""

    def __init__(self, messenger: Messenger, index: int | None) -> None:
        """``index`` is the index of the gateway. With None, the client uses any gateway on this machine."""
        self._messenger = messenger
        self._index = index
        #: The gateway, while this process is connected to it. The gateway does not retire meanwhile.
        self.member: Member | None = None
        #: The client's parameters when it connected to ``member``. The name of that gateway's actor follows from them.
        self.boot = messenger.boot
        #: The calls whose refs have not resolved, by key.
        self.calls: dict[str, PendingCall] = {}
        #: The keys of those ``calls`` whose results go to the gateway by a Ray call, and not over the connection.
        self._sent_by_ray: set[str] = set()
        #: The keys whose results are still to be posted, and the keys that the gateway has not been told of.
        self._to_post: deque[str] = deque()
        self._to_announce: list[str] = []
        #: The keys of refs that have resolved, to their results or to errors of Ray. Any thread appends.
        self.resolved: deque[str] = deque()
        self._update_at_s = 0.0  # When the next ``RefUpdate`` is due. It lists new and resolved keys.
        #: The session that the gateway is to end if this process dies; 0 before the first.
        self._session = 0
        #: When this process disconnects unless it uses the gateway again; None if it has disconnected.
        self._idle_at_s: float | None = time.monotonic() + _LINGER_S

    def use(self) -> None:
        """Connect to the gateway, or postpone the idle disconnect if this process is connected already."""
        was_idle = self._idle_at_s is None
        self._idle_at_s = time.monotonic() + _LINGER_S
        if was_idle:
            self.dial()

    def dial(self) -> None:
        """Connect to this node's gateway, or disconnect if this process is idle, so that an unused gateway can exit.

        After a secret rotation the old gateway is no longer listed, but still has this process's refs. Stay connected.
        """
        if self.member is not None and self.boot.secret != self._messenger.boot.secret:
            return  # ``self.boot`` has the settings from when this process connected to ``self.member``.
        gateways = [listed for listed in self._messenger.directory.members if listed.member.role is Role.GATEWAY]
        if self._index is None:  # No gateway was specified, so choose any on this machine.
            self._index = next((listed.member.index for listed in gateways if is_here(listed.address.host)), None)
        local = [listed.member for listed in gateways if listed.member.index == self._index]
        self._messenger.set_targets(Role.GATEWAY, [] if self._idle_at_s is None else local)  # None means idle.

    def served_by(self, gateway: Member) -> None:
        """Start to use a gateway that has accepted this process's connection.

        The gateway may be new. So it is sent this process's pid, and the keys and results of all unresolved refs.
        """
        self.boot = self._messenger.boot
        self.member = gateway
        self._to_announce = list(self.calls)
        self._to_post = deque(key for key, call in self.calls.items() if call.outcome is not None)
        self.watch(self._session)
        self._send_posts()

    def watch(self, session: int) -> None:
        """Ask the gateway to end this session if the process dies. A gateway on another machine cannot do that."""
        self._session = session
        if self.member is None or not session:
            return
        address = self._messenger.peers.targets(Role.GATEWAY).get(self.member)
        if address is None or not is_here(address.host):
            return
        if (started := start_time(os.getpid())) is not None:
            self._messenger.send(self.member, WatchProcess(session, os.getpid(), started))

    def add(self, key: str, call: PendingCall, send_by_ray: Callable[[], object] | None = None) -> None:
        """When the call ends, send its result to the gateway's ``collect`` task whose task id is ``key``.

        If the result contains handles of replicated objects, ``send_by_ray`` is called instead, and must deliver it by
        a Ray call of ``GatewayRole.post``. Ray counts the references that keep those objects alive only in Ray calls.
        A result that exceeds a frame goes that way too.
        """

        def ended(call: PendingCall) -> None:
            if send_by_ray is not None and call.outcome is not None and self._needs_ray(call.outcome):
                self._sent_by_ray.add(key)
                send_by_ray()
            else:
                self._to_post.append(key)
                self._send_posts()

        self.calls[key] = call
        self._to_announce.append(key)  # The gateway discards a key that no connected client has announced.
        if call.outcome is None:
            call.on_end = ended
        else:
            ended(call)

    def _needs_ray(self, outcome: CallOutcome) -> bool:
        is_large = isinstance(outcome, Reply) and len(outcome.payload) > self.boot.config.max_payload_bytes
        return is_large or has_handles(outcome)

    def tick(self, now_s: float, *, is_busy: bool) -> None:
        """Report new and resolved refs to the gateway, and disconnect if this process has been idle for a while."""
        if is_busy or self.calls:
            self.use()
        elif self._idle_at_s is not None and now_s >= self._idle_at_s:
            self._idle_at_s = self.member = None
            self.dial()
        self._send_update(now_s)

    def _send_update(self, now_s: float) -> None:
        """Discard the calls whose refs have resolved, and send the new and the resolved keys in a ``RefUpdate``.

        The gateway retains results only for announced, unresolved keys. An empty update is sent as a heartbeat.
        """
        resolved = [self.resolved.popleft() for _ in range(len(self.resolved))]  # Other threads may be appending.
        self._sent_by_ray.difference_update(resolved)
        for key in resolved:
            if self.calls.pop(key, None) is None:  # ``add`` has not run for this key yet: retry at the next tick.
                self.resolved.append(key)
        pending = [key for key in self._to_announce if key in self.calls]
        self._to_announce = []
        if self.member is not None and (pending or resolved or now_s >= self._update_at_s):
            self._update_at_s = now_s + _UPDATE_INTERVAL_S
            per_message = max(1, self._messenger.boot.config.max_payload_bytes // (2 * _KEY_BYTES))
            for start in range(0, max(len(pending), len(resolved), 1), per_message):  # At least one message.
                part = slice(start, start + per_message)
                self._messenger.send(self.member, RefUpdate(pending[part], resolved[part]))

    def _send_posts(self) -> None:
        """Send queued results to the gateway until the send buffer is full, and resume when it has drained."""
        while self._to_post and self.member is not None:
            if not self._messenger.peers.has_capacity(self.member):
                self._messenger.peers.when_drained(self.member, self._send_posts)
                return
            key = self._to_post.popleft()
            call = self.calls.get(key)  # None if its ref has resolved. Results with handles are ``_sent_by_ray``.
            if call is not None and call.outcome is not None and key not in self._sent_by_ray:
                try:
                    self._messenger.send(self.member, Post(key, portable(call.outcome)))
                except FrameTooLarge as error:  # A call can fail with an ObjectRef argument's error, of any size.
                    self._messenger.send(self.member, Post(key, portable(Failed(0, 0, error))))
