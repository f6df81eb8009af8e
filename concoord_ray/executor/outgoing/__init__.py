"""Outgoing calls: a replicated method calls a Ray task or actor, and the call is state until its outcome is in the log.

This is a transactional outbox. Say that a method runs ``await embed.remote(shard)``:

1. ``embed`` is a stand-in (``ray_types.ray_tasks``). It puts the call into the object's ``outbox``, and returns a
   ``Ref`` (``refs``). The method awaits a plain future of the event loop. Every replica does that, and sends nothing.
2. The **dispatcher** of the job that the object belongs to is a client of the ensemble (``dispatcher``). It sends an
   ``Exchange``, whose answer has an **order** for the call. Like any answer, that leaves only when its slot is decided
   and all that it depends on is committed.
3. The dispatcher submits the call. Its next ``Exchange`` says that it has the order, and a later one, or the same,
   brings the result. The method goes on within that command, whose answer has its next calls. So a step is one command.

The outbox is a part of its object's data. So snapshots, copies, upgrades and the replay of kept calls carry it along.
``effects.outgoing_calls`` executes the dispatchers' commands, and ``tables.dispatchers`` knows who serves whom.

An actor that a method creates is one long call of this kind (``actors``).

A call of another replicated object needs no dispatcher. It goes from ``handles`` to the object's ``mailbox``, and
``calls.object_calls`` takes it through the log. Processes share ``call_arguments`` with objects.

Invariants:

- An order is offered until the dispatcher says that it has it. So a lost answer neither loses nor repeats a call.
- A job has one dispatcher at a time, with a number of its own, its **term**. An earlier term's commands do nothing.
- A new term gets all unfinished calls again, in their order, each with how often it was lost. A lost call runs again
  if Ray's options allow it any retry, until it seems to be what kills the dispatchers.
- A call has one dispatcher at a time. When another job claims the object, the calls so far are **left** with the
  dispatcher that has them. If that term ends first, they go to the object's present job.
- A ref gets its result once.
- The state does not depend on when Python frees a ``Ref``. Only reads look at that, and tell the dispatcher.
"""
