"""The sandbox, which makes ordinary Python deterministic across replicas.

**Clocks and random numbers** are the same on every replica:

1. The leader puts the time and fresh entropy into each batch. ``effects.random_seeds`` adds a name for the call that
   depends on no other call.
2. The ``sandbox`` has patched the functions of ``time``, ``datetime``, ``random`` and ``os.urandom`` in place
   (``cpython.stdlib_patches``). A replacement takes its values from the current call; imports, logging and other
   threads get the real function (``sandbox_scope``).
3. The global generators of NumPy and PyTorch cannot be intercepted. So the state machine is given a function,
   ``on_user_code``, that seeds them before each piece of user code (``library_generators``). The core itself patches
   nothing. A constructor's own seed would not last, so ``unused_seeds`` refuses it.
4. Local time is that of the object's creator (``local_time``, ``protocol.sandboxing``).

**A library that uses files, connects or starts programs** does so on every replica, and ``side_effects`` refuses
that, or warns of it.

**What a method prints or logs** goes to its caller (``captured_stdout``, ``log_records``).

**Sets** have the same order on every replica. All executors start with one hash seed (``protocol.lineage``), ``None``
has a constant hash (``cpython.hash_of_none``), and snapshots keep the table of each set (``cpython.set_layouts``).
Plain objects hash by a number from the log (``runtime.hash_numbers``, ``asyncio_patches``).
"""
