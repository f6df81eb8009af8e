"""The Ray integration layer. The members, the client and the executor themselves work without Ray.

- ``cluster``: the acceptors, replicas and registries as Ray actors (``cluster.actors``), in placement groups.
- ``caller``: handles and their ``ObjectRef``s, in a driver, a task or an actor.
- ``dispatcher``: the actor that submits Ray tasks and actor calls on behalf of replicated methods.
- ``handover``: the actor that passes an archive from one cluster to the next.
- ``exit_hook``: saves the state when a driver exits or calls ``ray.shutdown``.
- ``ray_private``: all of the package's assumptions about Ray's internals.
"""
