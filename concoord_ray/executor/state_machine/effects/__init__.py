"""The state machine's services to a running method. The method sees only ``effects``, and the others serve that.

- ``outbox`` collects replies and reports for the replica, within ``answer_limits``, and with ``printed_text_buffer``.
- ``parked_calls`` records which calls wait; ``async_calls`` runs the event loop.
- ``outgoing_calls`` passes a method's calls of Ray to a dispatcher; ``call_sender`` numbers those of other objects.
- ``random_seeds`` derives random numbers from the log.
- ``idempotent_answers`` stores the answers for idempotency keys.
- ``execution_notes`` notes which code has run, and what it has answered or raised.
"""
