"""Download a result that was too large for its reply (``protocol.result_pieces``). Runs on the client's loop."""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.client.calls import portable
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.errors import OutcomeUnknown
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import REFUSED, ReadResult, decode_refusal
from concoord_ray.protocol.result_pieces import ReceivedPieces, add_piece, decode_piece, next_offset


class ResultDownload:
    """Reads the pieces of one cached reply, one after another."""

    def __init__(
        self,
        notice: Reply,
        *,
        send: Callable[[PendingCall], object],
        is_wanted: Callable[[], bool],
        done: Callable[[CallOutcome], None],
    ) -> None:
        """``notice`` is the refusal that stands for the result. ``done`` gets the real reply, or the failure."""
        self._notice = notice
        self._send = send
        self._is_wanted = is_wanted
        self._done = done
        self._received: ReceivedPieces = {}

    def request_piece(self) -> None:
        """Ask the leader for the first missing piece."""
        read = PendingCall(ReadResult(self._notice.seq, next_offset(self._received)), readonly=True)
        read.session = self._notice.session
        read.on_end = self._receive
        self._send(read)

    def _receive(self, read: PendingCall) -> None:
        if not self._is_wanted():
            return
        assert read.outcome is not None
        session, seq = self._notice.session, self._notice.seq
        result = portable(read.outcome)
        if result.outcome is REFUSED:
            text = (
                f"Call {seq} was executed, but its large result did not arrive. Items that it took from a queue go "
                f"back there. Check the object before a retry. The cause: {decode_refusal(result.payload).message}"
            )
            self._done(Failed(session, seq, OutcomeUnknown(text)))
            return
        piece = decode_piece(result.payload)
        payload = add_piece(self._received, piece)
        if payload is None:
            self.request_piece()
        else:
            self._done(Reply(session, seq, piece.outcome, payload))
