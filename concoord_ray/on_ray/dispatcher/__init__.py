"""The dispatcher: the Ray actor that makes the outgoing calls of one job's objects, and keeps the values of refs alive.

It is an ordinary client of the ensemble, and has no state that matters: the docstring of ``outgoing`` has the protocol.

- ``ledger`` collects what the next exchange has to tell. It does no I/O, so the simulator runs it too.
- ``submitter`` carries out orders: it submits and cancels calls, and watches their refs. ``results`` encodes those.
- ``created_actors`` has the actors that methods have created, and ends them.
- ``suspects`` finds the call that keeps killing the dispatcher.
- ``shelf`` has the refs whose values the state, or a reader, still needs.
- ``loop`` runs these on one thread, and ``actor`` puts that into Ray. ``cluster.dispatchers`` starts it.
"""
