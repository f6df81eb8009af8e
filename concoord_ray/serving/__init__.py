"""A replica's service to its clients: batches, reads, leases, transfers of snapshots, and verdicts. It does no I/O."""
