"""Consensus: Multi-Paxos with separate acceptors (*Paxos Made Moderately Complex*, van Renesse and Altinbuken, 2015).

Everything here is pure: a role feeds in messages and the time, then persists and sends what ``Outputs`` asks for.

**The leader changes** when a follower finds it silent, or its connection closed, or when clients keep probing because
they hear no leader. The follower checks that it reaches a majority of acceptors (``quorum_check``), and raises the
ballot (``election``). In phase 1 it learns what may have been chosen, and proposes that again (``leader``). Clients
then retry their unanswered calls, and the state machine deduplicates them.

**The members change** when the leader finds that a member has lost its data, and that a new incarnation answers in its
place (``membership``). The leader proposes a stop-sign with the new view. Once that is chosen, the old epoch ends, and
the new view's acceptors decide. The leader waits until the other replicas have entered the new epoch (``epoch_sync``),
and ``replication.snapshot_transfer`` sends new replicas a snapshot.

**The log** (``log``) gets the leader's decisions through ``decision_exchange``. Followers answer heartbeats with their
progress (``progress``), from which the leader decides which slots to drop (``truncation``).

``replica`` connects all these parts, and ``acceptor`` is their counterpart.

Other docstrings cite the rules below by number ("Rule P4"). Those of the replicated state machine are in ``protocol``.

Consensus:

- P1. A ballot is (round, replica index, incarnation), and a replica draws a new random incarnation at each start. So a
  replica that forgot which rounds it used can never issue an old ballot with other values.
- P2. An acceptor never revokes a promise, and answers only after the promise or vote in its answer is stored. After a
  failed write it stops, because a second fsync may succeed although the data are lost. Without ``storage=`` it may
  instead continue from memory, having stored only that its data are incomplete; if its process then dies, P3 applies.
- P3. An acceptor that lost its data comes back with a new incarnation, and votes only in views that name it, because
  Paxos relies on what the members of a majority remember. Data that were not synced count as lost once their node has
  ended, even if the files are still there.
- P4. For each slot a new leader proposes the value of the highest ballot that a majority reports in phase 1, because
  that value may be chosen already (P2c of *Paxos Made Simple*, Lamport, 2001). In one ballot a slot gets one value.

Views:

- P5. The view of epoch 0 is decided once, by put-if-absent in Ray's GCS, and each later view by a stop-sign in the log
  (*Stoppable Paxos*, Lamport, Malkhi and Zhou, 2008). Registries and Ray's actor table are only hints.
- P6. What an epoch decides above its stop-sign is void: with several slots in flight, a leader that never saw the
  stop-sign can decide there. Clients retry those commands, and Rule R2 prevents them from executing twice.
- P7. Ballots and votes count only in their own epoch. Acceptors serve an epoch that has ended until they drop its log,
  so that a replica that lags finds the stop-sign; after that they answer with the newest view.
- P8. A leader replaces a silent acceptor only by an acceptor that answers, and changes the acceptors only if a majority
  of the new acceptors has just answered. Otherwise the ensemble could move to members that cannot decide anything.
- P9. The leader of a new epoch proposes nothing until the other replicas have entered it, or an election timeout has
  passed. Otherwise the leader might answer calls in an epoch that no other replica knows of. If that leader were then
  lost, no replica would ask the new epoch's acceptors for those calls.

Elections:

- P10. A candidate raises its ballot only after a majority of acceptors has answered it, so that a replica that is cut
  off does not depose a working leader.
- P11. A leader that has not heard from a majority of acceptors for an election timeout steps down. Heartbeats between
  replicas do not show whether the leader can reach the acceptors.
- P12. Heartbeats and elections never wait for user code, which runs in another process. If a slow method made the
  leader look dead, each new leader would execute the same method and be deposed too.

Truncation:

- P13. A slot is dropped only when every replica of the view has applied it and two replicas (or all, if there are
  fewer) have its effects on disk. A replica that is absent for long is first removed by a view change, to which a
  majority of acceptors has to agree.
- P14. While the log is full the leader refuses new commands (``Busy``), until the replicas that need the log have
  caught up or left the view. This bounds memory without dropping slots that are still needed.
"""
