"""Write a member's data to ``storage``, without holding up its event loop.

An acceptor with ``storage=`` syncs its votes through ``group_commit``. A replica's snapshots are requested by
``snapshot_requests``, and written by ``snapshot_store``; ``log_writer`` adds the log after them. The leader's
``archiver`` uploads both. A recovered replica gets its first snapshot through ``bootstrap``.
"""
