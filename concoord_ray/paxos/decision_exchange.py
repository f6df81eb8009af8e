"""Send decisions to other replicas, and fetch the decisions that are missing from this replica's log.

A leader executes its decisions at once, but sends them to the followers only once a tick. No client waits for a
follower, and waking the followers for every slot would cost as much as the slot itself. If the leader dies before it
has sent some decisions, the next leader finds them in phase 1.

Decisions travel in pages: ``Decisions`` messages of about ``catch_up_page_bytes``. A replica requests one page at a
time. It retries with exponential backoff, because a slow connection would otherwise fill up with copies of one page.
"""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Behind, CatchUp, Decided, Decisions, Member, Outputs, Send

#: The timeout of a repeated request grows to at most this many election timeouts.
_MAX_TIMEOUT_ELECTIONS = 4


class DecisionExchange:
    """One replica's side of the messages ``Decisions`` and ``CatchUp``."""

    def __init__(self, outputs: Outputs, learner: Learner, config: Config) -> None:
        #: The decisions that this replica has reached as the leader, and has not sent to the other replicas yet.
        self.unsent: list[Decided] = []
        self._outputs = outputs
        self._learner = learner  # This replica's log of decided slots.
        self._page_bytes = config.catch_up_page_bytes
        #: The first slot of the last catch-up request, when that was sent, and the backoff before it may be repeated.
        self._asked_slot: int | None = None
        self._asked_at_s = 0.0
        self._timeout_s = config.retransmit_interval_s
        self._min_timeout_s = config.retransmit_interval_s
        self._max_timeout_s = _MAX_TIMEOUT_ELECTIONS * config.election_timeout_s

    def ask(self, peers: tuple[Member, ...], epoch: int, now_s: float) -> None:
        """Ask ``peers`` for the decisions after the end of this log, unless the same request was sent recently."""
        slot = self._learner.next_slot
        if slot != self._asked_slot:  # This is a new request, as after the log has advanced, so reset the backoff.
            self._timeout_s = self._min_timeout_s
        elif now_s - self._asked_at_s < self._timeout_s:
            return
        else:
            self._timeout_s = min(2 * self._timeout_s, self._max_timeout_s)
        if peers:
            self._asked_slot = slot
            self._asked_at_s = now_s
            self._outputs.send.append(Send(peers, CatchUp(epoch, slot)))

    def forget_request(self) -> None:
        """Let the next ``ask`` send at once, because the last request may be lost or another replica may know more."""
        self._asked_slot = None

    def answer(self, source: Member, message: CatchUp, epoch: int) -> None:
        """Answer a ``CatchUp`` with one ``Decisions`` message, or with ``Behind`` if those slots were dropped."""
        if message.from_slot < self._learner.first_slot:
            self._outputs.send.append(Send((source,), Behind(epoch, message.from_slot)))
        else:
            self._send_pages((source,), self._learner.page(message.from_slot, self._page_bytes), epoch)

    def send_unsent(self, to: tuple[Member, ...], epoch: int) -> None:
        """Send the decisions in ``unsent``."""
        decisions = self.unsent
        self.unsent = []
        if to:
            self._send_pages(to, decisions, epoch)

    def _send_pages(self, to: tuple[Member, ...], decisions: list[Decided], epoch: int) -> None:
        """Send decisions, which must be in slot order, split into messages of bounded size.

        Each message holds consecutive slots. A leader's own list may skip slots that it learned from another replica
        first, so a gap starts a new message.
        """
        page: list[Decided] = []
        size_bytes = 0
        for decided in decisions:
            follows_gap = page and decided.slot != page[-1].slot + 1
            overflows = page and size_bytes + len(decided.value) > self._page_bytes
            if follows_gap or overflows:
                self._send_page(to, page, epoch)
                page = []
                size_bytes = 0
            page.append(decided)
            size_bytes += len(decided.value)
        if page:
            self._send_page(to, page, epoch)

    def _send_page(self, to: tuple[Member, ...], page: list[Decided], epoch: int) -> None:
        values = tuple([decided.value for decided in page])
        message = Decisions(epoch=epoch, first_slot=page[0].slot, values=values, decided=self._learner.next_slot)
        self._outputs.send.append(Send(to, message))
