"""The deterministic simulator: the shipped roles under virtual time, in the spirit of TigerBeetle's VOPR.

Everything here follows from one seed: no wall clock, no threads, no iteration over sets of strings. Two runs of a seed
give the same trace hash; a failing seed is a complete bug report.

    python -m tests.sim --seeds 20000                  the whole system
    python -m tests.sim --seeds 20000 --kind protocol  consensus alone
    python -m tests.sim --seeds 20000 --kind storage   consensus on the production storage, on real files
    python -m tests.sim --seeds 20000 --kind thin      consensus on large values, over a slow network
    python -m tests.sim --seeds 20000 --kind archive   the whole system, a bucket that fails, and a second cluster
    python -m tests.sim --seed 42 --trace              one seed, with everything that happened in it

**What ships is what runs.** ``full_stack`` starts the shipped roles, whole: every member, gateway and client is a
``process``, an event loop on virtual time with threads that take as long as the seed says, and ``tcp`` connects them.
``process`` also replaces what production asks of its machine (time, randomness, threads, sockets); production knows
nothing of it. ``members`` and ``clients`` stand for Ray and the user's threads around the roles, and the roles report
their steps to the ``Watch`` in ``invariants``.

Consensus alone (``protocol``) needs no roles: it steps the cores of acceptors and replicas over ``network``, which also
loses, repeats and reorders messages, and with a ``disk`` whose every step can be a crash. It also tests the production
storage on real files: ``real_disk`` and ``storage_faults``.

``clock``, ``host``, ``trace`` and ``world`` are below both. ``scenario`` draws the parameters of a seed, ``faults`` its
plan of faults; ``cluster`` is the ensemble, and decides which failures it must survive. ``workload`` has the clients'
calls. ``invariants`` hold at every step, ``final_checks`` at the end. ``run`` runs one seed or many. The ``mutants``
are known mistakes that the simulator must find.

``call_history``, ``models`` and ``linearizability`` know nothing of the simulator: they also check histories recorded
on Ray.
"""
