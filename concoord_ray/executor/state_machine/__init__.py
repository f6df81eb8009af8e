"""The replicated state machine. It executes decided slots in order, and runs only in executor processes.

``state_machine`` builds the parts below, gives each the others that it needs, and passes each command to its handler.
All of them work on the one ``state``, through the owners of its fields, most of which are in ``tables``. ``snapshot``
turns the state into bytes, and back.

While a method runs, it reaches the state machine through ``effects``, and these serve it:

- ``outbox`` collects replies and reports for the replica, within ``answer_limits``, and with ``printed_text_buffer``.
- ``parked_calls`` records which calls wait; ``async_calls`` runs the event loop.
- ``outgoing_calls`` passes a method's calls of Ray to a dispatcher, and back; ``outgoing_reports`` lists them.
- ``call_sender`` numbers a method's calls of other objects.
- ``token_counter`` issues fencing tokens; ``random_seeds`` derives random numbers from the log.
- ``idempotent_answers`` stores the answers for idempotency keys.
- ``execution_notes`` notes which code has run, and what it has answered or raised.

Calls and sessions:

- ``method_results`` turns a method's result into an answer.
- ``lookups_and_listings`` answers the reads that call no method.
- ``idempotent_calls`` executes a call with an idempotency key once.
- ``object_calls`` offers the calls between objects to the leader, executes them, and delivers their answers.
- ``timers`` fires timeouts, timers and alarms; ``polling`` notices which objects poll.
- ``cancellation`` withdraws calls and gives grants back; ``session_lifecycle`` ends sessions and Ray tasks.

Objects:

- ``object_creation``, ``object_deletion``, ``upgrade_command`` and ``object_restore`` execute those commands, and
  ``audit`` describes them for the leader's log.
- ``families`` creates the objects for the keys that a command needs; ``idle_keys`` deletes those that nobody calls.

Faults of user code:

- ``fault_records`` applies the log's records of faults, and ``quarantine`` lists the objects that they have stopped.
- ``quarantine_modes`` suspends an object or freezes a group; ``quarantine_errors`` words what its callers are told.
- ``quarantine_resume`` replays the calls that were kept, and ends a quarantine.

Code that cannot be repeated:

- ``comparison_schedule`` decides when objects are compared, and ``comparison_digests`` what is read of them, under
  ``comparison_keys``. ``divergence_checks`` finds where this replica differs from the leader.
- ``tables.differing_objects`` has the objects that the log has reported to differ.
"""
