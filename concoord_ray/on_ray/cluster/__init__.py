"""An ensemble on a Ray cluster: its record in the GCS, its actors, and the nodes that they run on.

The ``records`` in the GCS say what should exist: a plan and a layout. ``placement`` decides the next change,
``apply_layout`` carries it out in Ray, and ``reconciler`` repeats these three. ``members`` starts and stops an
ensemble. Its ``actors`` are found by ``named_actors``, and asked by ``member_requests`` and ``archive_requests``.
``ended_jobs`` tells it which jobs have ended, and ``dispatchers`` starts the actors that make its outgoing calls.
``node_disks`` finds the data of an ensemble that has stopped.

**A start** goes like this:

1. ``ensembles.ensemble.init`` looks the ensemble's name up in the GCS (``gcs``) and, with storage, asks what the nodes'
   disks have (``start_from_disks``). With an archive, ``handover.controller`` decides how the run begins.
2. ``members`` creates the placement groups and the actors, and decides the first view by put-if-absent. A job with a
   ``runtime_env`` leaves their creation to the reconciler (``environment``).
3. The replicas elect a leader, and the client opens its session.

**A move** to another node goes like this:

1. The **reconciler**, an actor on the head, observes nodes, drains and members, the latter by the directory while all
   is well (``directory_watch``). The pure ``placement.next_step`` chooses one step; resizes, lost nodes and the return
   to data on disk are steps too.
2. The new ``Layout`` goes into the GCS by compare-and-set, and ``apply_layout.realize`` makes placement groups and
   actors match it. For a move it starts **successors** on the other node, whose index is higher by 100.
3. ``paxos.membership`` takes them into the view when they have caught up. A later step stops the old members.
"""
