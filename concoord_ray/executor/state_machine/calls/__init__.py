"""The steps of a call, apart from running its method.

``method_results`` turns a result into a reply. ``idempotent_calls`` deduplicates calls by idempotency key.
``object_calls`` routes object-to-object calls through the log, in batches that ``batch_sizer`` limits. ``queued_calls``
enforces ``max_concurrency``.
Deduplication, cancellation and the end of a session are in ``state_machine.core``.
"""
