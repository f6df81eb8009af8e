"""The services that the state machine provides to a running method. ``effects`` is the facade for the other modules.

- ``host`` implements the parts of the ``core`` that depend on objects, such as blaming an object for a hook's fault.
- ``async_calls`` runs the event loop, in ``bursts``; ``printed_text_buffer`` collects what user code prints.
- ``outgoing_calls`` passes a method's Ray calls to a dispatcher; ``call_sender`` enqueues its calls to other objects.
- ``random_seeds`` derives random numbers from the log.
- ``idempotent_answers`` stores the replies for idempotency keys.
- ``execution_recorder`` records which code has run, and what it returned or raised.
"""
