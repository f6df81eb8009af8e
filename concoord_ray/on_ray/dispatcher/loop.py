"""The main loop of a dispatcher, the actor that submits Ray tasks and actor calls on behalf of replicated methods.

Each dispatcher serves the objects of one Ray **job**, and an object may move to another job. The dispatcher attaches to
the ensemble for a **term**, which lasts until another dispatcher replaces it. It then sends **exchanges**: commands
that log the results of calls, and return new call requests. It also holds the ``ObjectRef``s that the replicated state
contains (``ref_store``), and periodically **scans** the state to learn which are still in use. A **reader** is another
process that waits here for the ref of an unfinished call.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable
from time import monotonic  # A test of a local ensemble may put mocks into the module.
from typing import Any, Protocol

import msgspec

from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError
from concoord_ray.on_ray.dispatcher.exchange_buffer import ExchangeBuffer
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.on_ray.dispatcher.submitter import Backend, Submitter
from concoord_ray.protocol.callers import JobEnvironment
from concoord_ray.protocol.commands import Attach, Command, FindRefs
from concoord_ray.protocol.outgoing import RefsInUse, SentRef, key_of_result

logger = logging.getLogger(__name__)

#: The pause after a command has failed, and between two attempts to attach.
RETRY_S = 0.5
#: The interval between two scans: while there is anything that a scan could release, and otherwise.
_SCAN_S = 1.0
_IDLE_SCAN_S = 15.0
#: The minimum interval between scans that collect garbage. That finds refs in cycles, but stalls the leader's executor.
_COLLECT_S = 5.0
#: The pause after a scan, and after a collection, is at least this many times its duration.
_SCAN_PAUSE_FACTOR = 10
_COLLECT_PAUSE_FACTOR = 100
_MAX_PAUSE_S = 60.0
#: How many keys of the results that readers have requested are remembered.
_MAX_HANDED_OUT = 100_000


class EnsembleLink(Protocol):
    """A dispatcher's connection to its ensemble."""

    ensemble: str

    @property
    def config(self) -> Config:
        """The ensemble's settings."""

    def find_site(self) -> str | None:
        """Return ``Attach.site``, which identifies this cluster, or None while another cluster runs the ensemble."""

    def find_environment(self, job: str) -> JobEnvironment | None:
        """Return the ``Attach.environment``."""

    def call(self, command: Command, *, readonly: bool = False) -> Any:
        """Return a command's result. Raises ConcoordError, also if this process may have been replaced meanwhile."""


def _max_result_bytes(config: Config) -> int:
    return config.max_payload_bytes // 2


class Dispatcher:
    """Serves one job. One thread calls ``run_once`` in a loop, and any thread may call the other methods."""

    def __init__(self, job: str, link: EnsembleLink, ref_store: RefStore, backend: Backend) -> None:
        self._job = job
        self._link = link
        self._ref_store = ref_store
        self._backend = backend
        # Not a SimpleQueue: before Python 3.13, its ``get`` can miss a short timeout, and then waits for ever.
        self._steps: queue.Queue[Callable[[], None]] = queue.Queue()  # Callbacks for the loop, from any thread.
        #: Submits the current term's calls to Ray. None between two terms.
        self._submitter: Submitter | None = None
        self._has_left = False  # Set when the ensemble is shut down. No new term starts then.
        self._has_running_calls = False  # As of the last iteration. Other threads read it through ``is_busy``.
        #: The events from ``wake`` that are not set yet.
        self._wake_events: set[threading.Event] = set()
        #: The events to set after the next exchange.
        self._after_exchange: list[threading.Event] = []
        self._scanned_s = monotonic()  # When the last scan ended.
        self._scan_pause_s = _SCAN_S  # The interval between scans, which adapts to their duration.
        self._collect_at_s = 0.0  # The earliest time for a scan that also has the leader collect garbage.
        self._last_scan = RefsInUse(set(), [], has_objects=True)  # So the dispatcher does not exit before it scans.
        #: By key, the callbacks of the readers that wait for a result whose call has not been submitted yet.
        self._readers: dict[str, list[Callable[[Any], object]]] = {}
        self._handed_out: dict[str, None] = {}  # The keys that readers asked for. Their errors do not count as unread.

    @property
    def term(self) -> int:
        """The current term, or 0 if the dispatcher is not attached."""
        submitter = self._submitter
        return 0 if submitter is None else submitter.exchanges.term

    @property
    def is_needed(self) -> bool:
        """Whether the job has objects that may call Ray, or refs in the state, as far as is known."""
        return self._last_scan.has_objects or self._ref_store.needs_sweep

    def has_objects(self) -> bool:
        """Ask the ensemble whether the job has objects that may call Ray."""
        return msgspec.msgpack.decode(self._link.call(FindRefs(self._job), readonly=True), type=RefsInUse).has_objects

    @property
    def is_busy(self) -> bool:
        """Whether a call is running, or its result is not in the log yet."""
        return bool(self._wake_events) or self._has_running_calls

    def wake(self) -> threading.Event:
        """Make the dispatcher's thread send an exchange, to fetch new requests. Any thread may call this.

        Call it when a replicated method may have made new Ray calls, since the ensemble does not push requests. The
        returned event is set once the first batch of requests has been executed.
        """
        is_done = threading.Event()
        self._wake_events.add(is_done)  # Until it is set, ``is_busy`` holds, so a test's fake clock waits.

        def request_exchange() -> None:
            self._after_exchange.append(is_done)  # ``run_once`` sets these events.
            if self._submitter is not None:  # Between two terms there is no submitter, and nothing to fetch.
                self._submitter.exchanges.request_exchange()

        self._steps.put(request_exchange)
        return is_done

    def hand_out(self, key: str, callback: Callable[[Any], object]) -> None:
        """Call ``callback`` with a result's ref once its call is submitted, or with None if it never will be."""

        def add_reader() -> None:
            self._readers.setdefault(key, []).append(callback)
            self._handed_out[key] = None
            if len(self._handed_out) > _MAX_HANDED_OUT:
                self._handed_out = dict.fromkeys(list(self._handed_out)[_MAX_HANDED_OUT // 2 :])

        self._steps.put(add_reader)

    def leave(self, done: Callable[[], object]) -> None:
        """Log the results so far, end the term gracefully, and start no new term. Then call ``done``."""

        def end_term() -> None:
            try:
                if self._submitter is not None:
                    self._link.call(msgspec.structs.replace(self._submitter.exchanges.next_exchange(), is_last=True))
                    self._end_term()
            finally:  # If the ensemble cannot be called any more, waiting would not help.
                done()

        self._has_left = True  # At once: no step runs while the loop fails to attach to an ensemble that is stopping.
        self._steps.put(end_term)

    def run_once(self) -> None:
        """Run one iteration: attach if needed, run queued steps, exchange results for requests, and scan when due."""
        try:
            if self._submitter is None and not self._has_left:  # There is no term, and no shutdown has begun.
                self._attach()
            self._run_steps(0.0 if self._is_due else RETRY_S)  # Other threads' callbacks. Block if nothing is due.
            # Fetch one batch of requests per iteration, so that results are still handled while 100,000 calls start.
            if self._is_due:
                self._exchange()
            while self._submitter is not None and self._submitter.exchanges.has_unreported:  # Log all results.
                self._exchange()
            self._has_running_calls = self._submitter is not None and (self._is_due or not self._submitter.is_idle)
            while self._after_exchange:  # Signal the callers of ``wake``.
                self._wake_events.discard(self._after_exchange[-1])
                self._after_exchange.pop().set()
            self._notify_readers([key for key in self._readers if self._ref_store.get(key) is not None])
            # All results are in the log now, so the scan cannot miss a ref that one of them is about to add.
            if monotonic() >= self._scanned_s + self._pause_before_scan_s():
                self._scan_refs()
        except ConcoordError as error:  # Every command here is idempotent.
            logger.info("the dispatcher of job %s tries again: %s", self._job, error)
            threading.Event().wait(RETRY_S)

    @property
    def _is_due(self) -> bool:
        return self._submitter is not None and self._submitter.exchanges.is_due

    def _run_steps(self, wait_s: float) -> None:
        try:
            step = self._steps.get(timeout=wait_s)
        except queue.Empty:
            return
        step()
        for _ in range(self._steps.qsize()):
            self._steps.get()()

    def _attach(self) -> None:
        """Try to begin a term: become the job's dispatcher in the replicated state, and create the term's submitter."""
        site = self._link.find_site()  # This cluster's id. None if another cluster serves, or the GCS is down.
        config = self._link.config
        if site is None:
            return
        # The reply is 0 if the ensemble has moved from this cluster to another. The next iteration then tries again.
        if term := self._link.call(Attach(self._job, site, self._link.find_environment(self._job))):
            exchanges = ExchangeBuffer(self._job, term, config)
            self._submitter = Submitter(
                self._link.ensemble,
                exchanges,
                self._ref_store,
                self._backend,
                self._steps.put,  # How Ray's callbacks queue work for the loop's thread.
                _max_result_bytes(config),
            )

    def _exchange(self) -> None:
        submitter = self._submitter
        assert submitter is not None
        answer = self._link.call(submitter.exchanges.next_exchange())
        if answer is None:
            self._end_term()
        else:
            submitter.execute(submitter.exchanges.apply_reply(answer))
            # A term outlasts a restart, which may have raised the limit.
            submitter.max_bytes = _max_result_bytes(self._link.config)

    def _end_term(self) -> None:
        assert self._submitter is not None
        self._submitter.cancel_all()
        self._submitter = None

    def _notify_readers(self, keys: list[str]) -> None:
        for key in keys:
            for callback in self._readers.pop(key):
                callback(self._ref_store.get(key))

    def _pause_before_scan_s(self) -> float:
        has_questions = self._ref_store.needs_sweep or self._readers or self._last_scan.unread or self._actor_keys
        return self._scan_pause_s if has_questions else max(_IDLE_SCAN_S, self._scan_pause_s)

    @property
    def _actor_keys(self) -> list[str]:
        return [] if self._submitter is None else self._submitter.actors.keys

    def _scan_refs(self) -> None:
        """Ask the ensemble which refs and actors its state still references, and release all others.

        Also resolve the readers whose calls have moved to another job or will never be submitted here, and report each
        failed call whose ref is gone, so that its unread error is logged. The interval adapts to the scan's duration.
        """
        began_s = monotonic()
        # Refs in cycles are freed only if the leader also collects garbage. That stalls it, so it is done less often.
        collects = began_s >= self._collect_at_s and bool(self._last_scan.keys or self._last_scan.unread)
        answer = self._link.call(FindRefs(self._job, (*self._readers, *self._actor_keys), collects), readonly=True)
        in_use = self._last_scan = msgspec.msgpack.decode(answer, type=RefsInUse)
        self._ref_store.sweep(in_use.keys, monotonic())
        if self._submitter is not None:
            self._submitter.actors.sweep(in_use.keys, monotonic())
        self._scanned_s = monotonic()
        took_s = self._scanned_s - began_s
        # At most double the interval: one slow reply, as in a failover, must not delay the next scan for long.
        self._scan_pause_s = min(max(_SCAN_S, _SCAN_PAUSE_FACTOR * took_s), 2 * self._scan_pause_s)
        if collects:
            self._collect_at_s = began_s + min(max(_COLLECT_S, _COLLECT_PAUSE_FACTOR * took_s), _MAX_PAUSE_S)

        for key, current_key in in_use.moved.items():  # Redirect these readers to the other job's dispatcher.
            for callback in self._readers.pop(key, ()):
                callback(self._backend.rebuild(SentRef(current_key, None)))
        # Without a term, another cluster makes the calls, so no reader's call will be submitted here.
        self._notify_readers([key for key in self._readers if key not in in_use.keys or self._submitter is None])
        for object_id, ref_id, is_gone in in_use.unread:  # Failed calls whose errors no method has read.
            key = key_of_result(self._job, self._link.ensemble, object_id, ref_id)
            if is_gone and self._ref_store.get(key) is None and self._submitter is not None:
                # An error that was handed out to a reader is not logged, since that process may have handled it.
                self._submitter.exchanges.add_dropped(object_id, ref_id, was_handed_out=key in self._handed_out)
