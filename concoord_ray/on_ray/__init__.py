"""All that puts an ensemble on Ray. The members, the client and the executor themselves work without Ray.

- ``cluster``: the acceptors, replicas and registries as Ray actors (``cluster.actors``), in placement groups.
- ``caller``: handles and their ``ObjectRef``s, in a driver, a task or an actor.
- ``dispatcher``: the actor that calls Ray for replicated methods.
- ``handover``: the actor that passes an archive from one cluster to the next.
- ``exit_hook``: saves the state when a driver exits or calls ``ray.shutdown``.
- ``ray_private``: all that we assume about Ray's internals.
"""
