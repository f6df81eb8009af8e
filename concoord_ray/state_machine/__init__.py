"""The replicated state machine. It executes decided slots in order, and runs only in executor processes.

Each module imports only from those below it:

- ``state_machine``: executes slots, and passes each command to its handler.
- ``audit``: describes deletions, upgrades and the like for the leader's log.
- ``reads``: answers reads, which do not enter the log.
- ``replication_by_state``: makes and takes the copies of groups that are replicated by state.
- ``idempotent_calls``: executes a call with an idempotency key once.
- ``families``: creates the objects for the keys that a command needs.
- ``lifecycle``: creates, upgrades and deletes objects.
- ``async_calls``: runs the callbacks of the event loop, and carries tasks over an upgrade.
- ``quarantine``: applies the log's records of faults in user code.
- ``quarantine_modes``: suspends an object or freezes a whole group, and undoes that.
- ``snapshot``: turns the state into bytes, and back.
- ``calls``: answers, parks and cancels calls; ends sessions; fires timers.
- ``divergence_checks``: decides which objects the replicas compare, and finds where this one differs from the leader.
- ``state``: declares the state that all of these work on.
- ``tables``: the parts of the state, such as objects, their code, and sessions.
"""
