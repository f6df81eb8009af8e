"""The dispatcher: the Ray actor that makes the outgoing calls of one Ray job's objects, and keeps their refs alive.

It is the relay of a transactional outbox: an ordinary client of the ensemble, whose own state can be lost at any time.
The docstring of ``outgoing`` describes the protocol.

- ``exchange_buffer`` collects what the next exchange has to report. It does no I/O, so the simulator runs it too.
- ``submitter`` executes requests: it submits and cancels calls, and watches their refs. ``results`` encodes results.
- ``created_actors`` tracks the actors that methods have created, and stops them.
- ``poison_calls`` finds the call that keeps killing the dispatcher.
- ``ref_store`` holds the refs whose values the state, or a reader, still needs.
- ``loop`` runs these on one thread, and ``actor`` hosts that in Ray. ``cluster.dispatchers`` starts the actor.
"""
