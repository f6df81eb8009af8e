"""Buffer what a dispatcher has yet to report to the ensemble, and batch it into ``Exchange`` commands.

The dispatcher submits Ray calls for replicated objects. Each exchange logs acknowledgements and call results, and its
reply carries the next requests (calls to submit, cancel or fetch). A buffer lasts for one **term**, the period from a
dispatcher's ``Attach`` until it is replaced.
"""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import islice

import msgspec

from concoord_ray.config import Config
from concoord_ray.protocol.commands import Exchange
from concoord_ray.protocol.outgoing import EXCHANGE_BYTES, EXCHANGE_CALLS, Completions, DispatchRequests, RefResult

#: The code of this many tasks is cached, so that the ensemble need not send it again.
_KNOWN_TASKS = 32

_decode_requests = msgspec.msgpack.Decoder(DispatchRequests).decode


class ExchangeBuffer:
    """Builds the sequence of ``Exchange`` commands of one term.

    Each exchange acknowledges all requests of the previous reply, so no request is delivered twice. An acknowledgement
    alone is not worth a command, and is piggybacked on the next result.
    """

    def __init__(self, job: str, term: int, config: Config) -> None:
        self.job = job
        self.term = term
        self._max_bytes = min(EXCHANGE_BYTES, config.max_payload_bytes // 4)
        self._completions: defaultdict[int, Completions] = defaultdict(Completions)
        self._results: deque[tuple[int, str, int, RefResult]] = deque()
        self._code: dict[bytes, bytes] = {}
        #: The exchange in flight. It is retried unchanged, whether or not it was executed.
        self._in_flight: Exchange | None = None
        self._is_requested = True

    @property
    def is_due(self) -> bool:
        """Whether there is a reason for an exchange."""
        return self._is_requested or self.has_unreported

    @property
    def has_unreported(self) -> bool:
        """Whether some results may not be in the log yet."""
        return bool(self._results) or self._in_flight is not None

    def request_exchange(self) -> None:
        """Record that the ensemble has new requests."""
        self._is_requested = True

    def add_result(self, object_id: int, call_id: str, index: int, result: RefResult) -> None:
        """Record a result of a call."""
        self._results.append((object_id, call_id, index, result))

    def add_dropped(self, object_id: int, ref_id: str, *, was_handed_out: bool) -> None:
        """Record that the ref of an unread error is gone."""
        self._completions[object_id].dropped[ref_id] = was_handed_out
        self._is_requested = True

    def next_exchange(self) -> Exchange:
        """Return the next exchange, with a bounded batch of results. Retries get the same one until ``apply_reply``."""
        if self._in_flight is None:
            size_bytes = n_results = 0
            while self._results and size_bytes < self._max_bytes and n_results < EXCHANGE_CALLS:
                object_id, call_id, index, result = self._results.popleft()  # ``index``: which return value.
                self._completions[object_id].results.append((call_id, index, result))
                size_bytes += len(result.payload) + len(result.text)
                n_results += 1
            # The completions also hold acknowledgements. ``_code`` caches pickled task functions by digest: send the
            # digests, so that the reply can omit those functions.
            self._in_flight = Exchange(self.job, self.term, dict(self._completions), tuple(self._code))
            self._completions.clear()
            self._is_requested = False  # The flag asks for an exchange even without results. This one satisfies it.
        return self._in_flight

    def apply_reply(self, reply: bytes) -> DispatchRequests:
        """Decode the requests in the reply to the last exchange, and queue their acknowledgements for the next.

        The ensemble omits task code that this dispatcher has cached, so that code is added to the returned requests.
        """
        requests = _decode_requests(reply)
        self._in_flight = None
        self._is_requested |= requests.has_more  # If the reply was full, another exchange is due.
        for request in requests.requests:  # A request's revision grows when it changes, as by a cancellation.
            self._completions[request.object_id].received.append((request.call_id, request.revision))
        for object_id in requests.deleted:  # Deleted replicated objects, whose calls are to be cancelled.
            self._completions[object_id].knows_deletion = True
        requests.code |= self._code  # Pickled tasks, by digest.
        self._code = dict(islice(requests.code.items(), _KNOWN_TASKS))  # Bound the cache. New code comes first.
        return requests
