"""Where votes, snapshots and the log are stored: on a member's ``disk``, and in an ``archive`` in object storage."""
