"""The archive: an ensemble's snapshots and decided log in object storage, and which run owns them.

``<url>/<ensemble name>/`` has snapshot files, and one **chain** of numbered **links**. A link has the next part of the
log, names the newest snapshot, and is its owner's sign of life. The models are Litestream and SlateDB's fencing.

- A1. Links are written only by put-if-absent, each under the number after the last. So the chain has no forks.
- A2. A run writes links only after its own claim, and only while the last link is its own and is no release. A run
  that finds another run's link is **fenced**: it stops serving for good.
- A3. A claim is written directly after the link whose state the new run has restored. So the claim fails if the old
  owner has written another link since.
- A4. A release has a snapshot of all that the run will ever execute, because the run has entered its last view.
- A5. A snapshot is uploaded before a link names it. A link's state is restored from the snapshot that it names, and the
  log in the links from that snapshot's ``first_link`` on.
- A6. Retention deletes snapshots before links. After a put, the writer checks that the previous link's snapshot is
  still there. Otherwise a writer that was paused for long could put a link under a number that retention has freed, and
  mistake that link for the end of the chain.
- A7. Calls never wait for the archive. Replicas keep the log that is not uploaded yet, up to a limit. Beyond that
  limit, the chain goes on from a new snapshot, and has a **gap**.
- A8. The owner checks regularly, and for each ``flush``, that all that a restore needs is there. If anything has been
  deleted, it goes on from a new snapshot. But if another run has begun a new chain first, the owner deletes the link
  that it has put into that chain, and is fenced.
- A9. Wall time is only a label. Retention goes by the chain's own monotonic **age**, and a takeover by the silence that
  the next owner has watched. A restore to a wall time is refused unless the log has one state for it (``timeline``).
- A10. A fenced run may have calls that the chain lacks. It is over only when it has saved its last state as a backup:
  under ``fenced/``, where nothing deletes it, or on a disk if the bucket refuses.

Nothing here needs Ray, unpickles anything, or stores the ensemble's secret.
"""
