"""The state machine's services to a running method. The method sees only ``effects``, and the others serve that.

- ``host`` does for the ``core`` what depends on objects, such as blaming one for a fault in a hook.
- ``async_calls`` runs the event loop; ``printed_text_buffer`` collects what user code prints.
- ``outgoing_calls`` passes a method's calls of Ray to a dispatcher; ``call_sender`` numbers those of other objects.
- ``random_seeds`` derives random numbers from the log.
- ``idempotent_answers`` stores the answers for idempotency keys.
- ``execution_notes`` notes which code has run, and what it has answered or raised.
"""
