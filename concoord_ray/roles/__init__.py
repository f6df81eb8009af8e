"""The members' processes: acceptor, replica and registry.

A role connects the pure logic of ``paxos`` and ``replication`` to sockets, timers and the disk. ``messenger`` has the
connections that every role needs. Roles do not use Ray: ``cluster.actors`` runs each of them in an actor.
"""
