"""The steps of a call, apart from running its method.

``method_results`` turns a result into an answer. ``idempotent_calls`` executes a call with an idempotency key once.
``object_calls`` offers the calls between objects to the leader, executes them, and delivers their answers.
``queued_calls`` holds calls back for ``max_concurrency``.
Deduplication, cancellation and the end of a session are in ``state_machine.core``.
"""
