"""Outgoing calls from replicated methods to Ray tasks and actors, held as state until their outcomes are in the log.

This is a transactional outbox. Say that a method runs ``await embed.remote(shard)``:

1. ``embed`` is a stand-in (``ray_types.ray_tasks``). It appends the call to the object's ``outbox``, and returns a
   ``Ref`` (``refs``). The method awaits a plain future of the event loop. Every replica does that, and sends nothing.
2. The **dispatcher** of the object's Ray job is a client of the ensemble (``dispatcher``). It sends an ``Exchange``,
   whose reply contains a **request** (``DispatchRequest``) for the call. Like any reply, that is sent only when its
   slot is decided and all that it depends on is committed.
3. The dispatcher submits the call. Its next ``Exchange`` acknowledges the request, and that or a later one delivers the
   result. The method continues within that command, whose reply contains its next calls. So a step is one command.

The outbox is part of its object's data, so snapshots, copies, upgrades and the replay of retained calls include it.
``effects.outgoing_calls`` executes the dispatchers' commands, and ``tables.dispatchers`` assigns objects to
dispatchers.

An actor that a method creates is one long call of this kind (``actors``).

A call of another replicated object needs no dispatcher. It goes from ``handles`` to the object's ``mailbox``, and
``calls.object_calls`` routes it through the log. Client processes share ``call_arguments`` with objects.

Invariants:

- A request is redelivered until the dispatcher acknowledges it. So a lost reply neither loses nor repeats a call.
- A job has one dispatcher at a time, identified by a number, its **term**. An earlier term's commands are ignored.
- A new term gets all unfinished calls again, in order, each with the number of times it was lost. A lost call runs
  again if Ray's options allow any retry, until it appears to be what kills the dispatchers.
- A call has one dispatcher at a time. When another job claims the object, the existing calls are **left** with their
  dispatcher. If its term ends before they finish, they move to the object's current job.
- A ref gets its result once.
- The state does not depend on when Python frees a ``Ref``. Only reads observe that, and report it to the dispatcher.
"""
