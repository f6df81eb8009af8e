"""The steps of a call, apart from running its method.

``method_results`` turns a result into an answer. ``idempotent_calls`` executes a call with an idempotency key once.
``object_calls`` offers the calls between objects to the leader, executes them, and delivers their answers.
``queued_calls`` holds calls back for ``max_concurrency``.
``session_lifecycle`` ends the calls and grants of a session or a Ray task that has ended.
"""
