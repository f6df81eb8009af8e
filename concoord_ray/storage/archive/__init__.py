"""The archive: an ensemble's snapshots and decided log in object storage, and which run owns them.

``<url>/<ensemble name>/`` contains snapshot files, and one **chain** of numbered **manifests**. A manifest holds the
next part of the log, names the newest snapshot, and is its owner's heartbeat. The models are Litestream and SlateDB's
fencing::

    log/  …  41 log ── 42 log ── 43 release ── 44 claim ── 45 log  …      each by put-if-absent
                └─────────┴──────▶ snapshots/41-…  ◀── and so on: every manifest names the newest snapshot

The rules:

- A1. Manifests are written only by put-if-absent, each under the number after the last. So the chain has no forks.
- A2. A run writes manifests only after its own claim, and only while the last manifest is its own and is no release. A
  run that finds another run's manifest is **fenced**: it stops serving permanently.
- A3. A claim is written directly after the manifest whose state the new run has restored. So the claim fails if the old
  owner has written another manifest since.
- A4. A release has a snapshot of all that the run will ever execute, because the run has entered its last view.
- A5. A snapshot is uploaded before a manifest names it. A manifest's state is restored from the snapshot that it names,
  and the log in the manifests from that snapshot's ``first_manifest`` on.
- A6. Retention deletes snapshots before manifests. After a put, the writer checks that the previous manifest's snapshot
  is still there. Otherwise a writer that was paused for long could put a manifest under a number that retention has
  freed, and mistake that manifest for the end of the chain. Calls wait for that check only after such a pause.
- A7. With ``archive=`` alone, archiving is **synchronous**: no reply shows state that the archive lacks
  (``replication.archive_gate``). With ``storage=`` or ``archive_may_lose_calls``, calls never wait for the archive.
  Replicas then retain the log that is not uploaded yet, up to a limit. Beyond that limit, the chain continues from a
  new snapshot, and has a **gap**.
- A8. The owner checks regularly, and for each ``flush``, that everything that a restore needs exists. If anything has
  been deleted, it continues from a new snapshot. But if another run has started a new chain first, the owner deletes
  the manifest that it has put into that chain, and is fenced.
- A9. Wall time is only a label. Retention uses the chain's monotonic **age**, and a takeover uses the silence that the
  next owner has observed. A restore to a wall time is refused unless the log has one state for it (``timeline``).
- A10. A fenced run may have calls that the chain is missing. It is over only when it has saved its last state as a
  backup: under ``fenced/``, where nothing deletes it, or on a disk if the bucket refuses.
- A11. An archive never passes to an earlier release of this package. Before a later release claims it, that release
  copies the last snapshot to ``updates/``, where nothing deletes it, for a rollback. The claim names a snapshot in the
  later release's format, so that no restore replays the log of one release on the snapshot of another.

**One cluster** writes and ends like this:

1. ``upload_policy`` is pure, and decides what the leader writes next; ``persistence.archiver`` makes the requests in
   threads. The writer reads the replica's log, so any leader can continue.
2. If a manifest's number is taken, the writer reads the end of the ``chain``. A manifest of its own run is from a
   deposed leader, or from a write whose response was lost. A manifest of another run fences the writer.
3. A run ends by a stop-sign to its **last view**, whose leaders serve no calls. So the log fixes the final state,
   whichever replica leads or restarts. In an orderly end the leader then uploads that state, and writes the release.
4. The next start restores the last manifest's state. Its claim comes last, just before the first view is decided.

An asynchronous archive is no lease: a run that is cut off from both the bucket and its successor continues to serve.
Its generation is far below its successor's, so fencing tokens still distinguish them. With a synchronous archive such a
run acknowledges no write, and stops reading when its next heartbeat fails.

**Between clusters**, the pure ``ownership.next_step`` decides every start, recovery, hand-over and takeover.
``handover.observer`` supplies the facts, and ``handover.controller`` takes the step. ``init``, ``take_over`` and
``shutdown`` only record a ``handover.desired_state``, and wait. A hand-over goes like this:

1. The new cluster gets the owner's secret through the bucket (``join_requests``), and becomes a guest. Its members
   start and wait for a first view, and a join request lists them for the owner, whose registries the guest's clients
   use meanwhile. The two Ray clusters never communicate, so their versions may differ.
2. The old cluster is drained. Its leader stops serving, so clients keep their unanswered calls, and writes a release
   that names the guest.
3. The guest bootstraps its waiting replicas, claims, and decides the view. No process starts.
4. The old cluster replaces its run by a client. Clients and gateways belong to the ensemble's id and secret, not to a
   run, so in both clusters they discard all members, and continue as after a change of leader.

Nothing in the pause waits for a poll. The old leader serves until it can take its last snapshot at once
(``ChainWriter.may_end``). After the release it sends its clients to the guest's registries (``Moved``), and the first
to arrive wakes the guest's controller. A client that misses this asks Ray (``MembersChanged``).

Meanwhile the old leader, and then the waiting replicas, answer clients' probes with ``HandingOver``: the last moment at
which the hand-over made progress and the bucket had no claim. Clients count their timeouts and their leases from that
moment. That is safe, because the next leader restarts every lease after its claim.

Without a release the sessions cannot continue, since the last calls may be missing. The next run then has a new id and
a new secret.

Nothing here needs Ray, unpickles anything, or stores the ensemble's secret.
"""
