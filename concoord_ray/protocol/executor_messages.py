"""The messages between a replica and its executor processes."""

from __future__ import annotations

from typing import Union

import msgspec

from concoord_ray.protocol.applied import Applied
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Reading
from concoord_ray.protocol.executor_results import Usage
from concoord_ray.protocol.monitoring import SurveyResult
from concoord_ray.protocol.user_code_faults import FaultRecord

#: Size of one read from the socket; larger ones make malloc map memory each time.
READ_BYTES = 64 << 10
#: Size of the part of a snapshot in one message.
PIECE_BYTES = 1 << 20


class _JobMessage(msgspec.Struct, array_like=True, gc=False):
    """Base of the messages between a replica and its executor processes."""


class Execute(_JobMessage, tag=1):
    """A job: execute the next slots, given their fault records, and then the reads. The response is ``Executed``."""

    values: list[bytes]
    fault_records: list[FaultRecord]
    reads: list[Reading]
    #: Whether to permanently exempt all objects that exist at the end of this job from garbage collection. It is set
    #: after a finalizer has crashed or hung during a collection.
    freezes_gc: bool = False
    #: The (object id, session) pairs that the slow log has sampled since the last job, and needs descriptions of.
    sampled: list[tuple[int, int]] = []
    #: Whether to report the replies of the slots. A follower has no clients to send them to.
    wants_replies: bool = True


class Executed(_JobMessage, tag=2):
    """The response to ``Execute`` or ``Restore``. An ``Execute`` may have stopped before its last slot or read."""

    applied: Applied | None
    #: One for each read that ran; None if it has to run again later.
    replies: list[Reply | None]
    #: For ``Execute.sampled``: the descriptions of the objects by id, and of the sessions by number, if they exist.
    names: tuple[dict[int, str], dict[int, str]] | None = None


class Fork(_JobMessage, tag=3):
    """Fork the executor. The child uses the socket and the marker file whose descriptors come with this message."""


class Forked(_JobMessage, tag=4):
    """The response to ``Fork``; ``pid`` is 0 if the system refused."""

    pid: int
    #: Whether a library has started threads in the executor. The forked child does not have them.
    has_threads: bool = False
    #: Piggybacked on this message, because a fork follows each change within a second, and calls need not pay for it.
    usage: Usage = Usage()
    #: Whether the executor has returned its free memory to the system before this fork. If not, it needs another fork.
    is_trimmed: bool = True


class Piece(_JobMessage, tag=5):
    """The next part of a snapshot. The last part is followed by ``Restore`` or ``Saved``."""

    data: bytes


class Restore(_JobMessage, tag=6):
    """Restore the snapshot sent in pieces, without loading the objects in ``skip``. The response is ``Executed``."""

    skip: list[int]


class Save(_JobMessage, tag=7):
    """Take a snapshot, omitting the groups whose pickling has crashed or hung."""

    #: The faults of the previous attempts at this snapshot.
    faults: list[FaultRecord]
    #: The faults of earlier snapshots. Their groups are retried unless they are frozen.
    earlier: list[FaultRecord]
    #: Whether the process was forked for this snapshot, so that calls continue. Otherwise they wait for the snapshot.
    is_in_background: bool = True


class Saved(_JobMessage, tag=8):
    """The response to ``Save``, after its pieces."""

    slot: int
    #: The faults from ``Save.faults`` and ``Save.earlier`` whose groups were left out of the snapshot.
    omitted: list[FaultRecord]
    #: One for each group that could not be restored from the snapshot, and has yet to be quarantined.
    faults: list[FaultRecord]
    #: The warnings that libraries issued during pickling, as about a value that their pickles omit.
    warnings: list[str] = []


class RequestFailed(_JobMessage, tag=9):
    """The response to a request that raised. The process's state is undefined from now on."""

    #: Its ``objects`` are empty if no user code is to blame.
    fault: FaultRecord


class Survey(_JobMessage, tag=10):
    """Measure the objects, and take the counts since the last survey. The response is ``Surveyed``."""

    #: The replica numbers its surveys from 1.
    number: int
    #: The current ensemble time.
    now_ns: int
    #: From now on, calls count if they are in this slot or a later one.
    first_counted_slot: int


class Surveyed(_JobMessage, tag=11):
    """The response to ``Survey``."""

    findings: SurveyResult


ExecutorRequest = Union[Execute, Fork, Piece, Restore, Save, Survey]
ExecutorResponse = Union[Executed, Forked, Piece, Saved, RequestFailed, Surveyed]
