"""An ensemble on a Ray cluster: its record in the GCS, its actors, and the nodes that they run on.

The ``records`` in the GCS hold the desired state: a plan and a layout. ``placement`` decides the next change,
``apply_layout`` carries it out in Ray, and ``reconciler`` runs these in a loop. ``members`` starts and stops an
ensemble. ``named_actors`` finds its ``actors``, and ``member_requests`` and ``archive_requests`` call them.
``ended_jobs`` reports which Ray jobs have ended, and ``dispatchers`` starts the actors that make outgoing calls.
``node_disks`` finds the data of a stopped ensemble.

**A start** goes like this:

1. ``ensembles.ensemble.init`` looks the ensemble's name up in the GCS (``gcs``) and, with storage, scans the nodes'
   disks (``start_from_disks``). With an archive, ``handover.controller`` decides how the run begins.
2. ``members`` creates the placement groups and the actors, and decides the first view by put-if-absent. A job with a
   ``runtime_env`` leaves their creation to the reconciler (``environment``).
3. The replicas elect a leader, and the client opens its session.

**A move** to another node goes like this:

1. The **reconciler**, an actor on the head, observes nodes, drains and members. While all members are healthy it reads
   their reports from the directory (``directory_watch``). The pure ``placement.next_step`` chooses one step. Resizes,
   lost nodes and the return to data on disk are steps too.
2. The new ``Layout`` is written to the GCS by compare-and-set, and ``apply_layout.apply`` makes placement groups and
   actors match it. For a move it starts **successors** on the other node, whose index is higher by 100.
3. ``paxos.membership`` adds the successors to the view once they have caught up. A later step stops the old members.
"""
