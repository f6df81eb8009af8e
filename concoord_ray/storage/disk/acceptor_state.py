"""The records in a Paxos acceptor's files, and the state that they add up to.

Promises and votes belong to an **epoch**, the number of a view (membership) that the acceptor has ``Joined``. A
``Truncated`` record discards the votes below a slot, and everything of the epochs before its ``first_epoch``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Union

import msgspec

from concoord_ray.paxos.messages import BOTTOM, Accepted, Ballot, Joined, Promised, Record, Role, Truncated, View

_NEVER_TRUNCATED = Truncated(0, 0)


class DataIdentity(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=100):
    """Identifies the member, and its incarnation, to which a data directory belongs."""

    ensemble: str
    role: Role
    index: int
    incarnation: int


class EnsembleMetadata(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=102):
    """Everything that is needed to restart the ensemble from disk, after Ray's records of it are gone.

    An acceptor writes it before it sends any reply, so a majority of the acceptors has it if anything was acknowledged.
    The acceptor rewrites it if a restart has changed the settings.
    """

    name: str
    ensemble: str
    secret: bytes
    #: The ``Config``, encoded separately, so that the record stays readable if a later version refuses a setting.
    config: bytes
    #: ``Plan.generation``. If several ensembles have one name, a restart uses the one with the highest.
    generation: int
    #: The view of epoch 0.
    view: View
    #: The ensembles that the recovery has replaced. A restart ignores their data, whether they are readable or not.
    replaced: tuple[str, ...]
    #: The minor version of the Python (11 of 3.11) whose compiled code is in the log.
    python: int
    #: ``Plan.is_first``. Such an ensemble replaces no other, whatever its generation.
    is_first: bool = False

    def __repr__(self) -> str:
        return f"<metadata of {self.name!r} ({self.ensemble}), generation {self.generation}>"  # Without the secret.


#: Only an acceptor with ``storage=`` writes the last two types.
Stored = Union[Record, DataIdentity, EnsembleMetadata]


class Reach(NamedTuple):
    """How recent an acceptor's data are. Of a member's directories, the one with the highest reach is used."""

    #: The last epoch that the acceptor has joined, -1 if it never took part.
    epoch: int
    #: The end of its log. An operator may have copied ``acceptor-0`` to ``acceptor-0.1``. Both then have the same
    #: incarnation and often the same epoch, but the copy is missing the later promises.
    position: int

    @classmethod
    def of(cls, epoch: int, end: int) -> Reach:
        """Return the reach of a log. All logs that never joined an epoch are equal, since they contain no promises."""
        return cls(epoch, end if epoch >= 0 else 0)


class AcceptorState:
    """The live records: the newest vote for each slot, the highest promise, and nothing truncated.

    Adding a record is idempotent, since the head of a segment repeats earlier records.
    """

    def __init__(self, records: Iterable[Stored] = ()) -> None:
        self.identity: DataIdentity | None = None
        self.metadata: EnsembleMetadata | None = None
        self.truncated = _NEVER_TRUNCATED
        #: By epoch.
        self.joined: dict[int, View] = {}
        self.promised: dict[int, Ballot] = {}
        #: By slot and epoch.
        self.votes: dict[tuple[int, int], Accepted] = {}
        for record in records:
            self.add(record)

    @property
    def epoch(self) -> int:
        """The last epoch that the acceptor has joined, -1 if it never took part."""
        return max(self.joined, default=-1)

    def add(self, record: Stored) -> None:
        """Fold the next record of the log into the state, which retains only the records that are still live."""
        if isinstance(record, Accepted):
            # A vote is a promise too, which still holds when the vote is truncated.
            self._promise(record.epoch, record.pvalue.ballot)
            if self._is_retained(record.pvalue.slot, record.epoch):
                self.votes[record.pvalue.slot, record.epoch] = record
        elif isinstance(record, Promised):
            self._promise(record.epoch, record.ballot)
        elif isinstance(record, Joined):
            if record.view.epoch >= self.truncated.first_epoch:
                self.joined[record.view.epoch] = record.view
        elif isinstance(record, Truncated):
            self._truncate(record)
        elif isinstance(record, DataIdentity):
            self.identity = record
        else:
            self.metadata = record

    def records(self) -> list[Record]:
        """Return the records in an order in which an acceptor can replay them.

        An epoch is joined before it has a vote. Promises come last, since replaying a vote sets the promise too.
        """
        records: list[Record] = [Joined(self.joined[epoch]) for epoch in sorted(self.joined)]
        if self.truncated != _NEVER_TRUNCATED:
            records.append(self.truncated)
        records += (self.votes[key] for key in sorted(self.votes))
        records += (Promised(epoch, self.promised[epoch]) for epoch in sorted(self.promised))
        return records

    def stored(self) -> list[Stored]:
        """Return all records that a new file needs."""
        stored: list[Stored | None] = [self.identity, self.metadata, *self.records()]
        return [record for record in stored if record is not None]

    def _promise(self, epoch: int, ballot: Ballot) -> None:
        if epoch >= self.truncated.first_epoch and ballot > self.promised.get(epoch, BOTTOM):
            self.promised[epoch] = ballot

    def _is_retained(self, slot: int, epoch: int) -> bool:
        return slot >= self.truncated.below and epoch >= self.truncated.first_epoch

    def _truncate(self, record: Truncated) -> None:
        first_epoch = max(record.first_epoch, self.truncated.first_epoch)
        self.truncated = Truncated(max(record.below, self.truncated.below), first_epoch)
        self.joined = {epoch: view for epoch, view in self.joined.items() if epoch >= first_epoch}
        self.promised = {epoch: ballot for epoch, ballot in self.promised.items() if epoch >= first_epoch}
        self.votes = {key: vote for key, vote in self.votes.items() if self._is_retained(*key)}
