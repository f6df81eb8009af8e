"""An ensemble on a Ray cluster: its record in the GCS, its actors, and the nodes that they run on.

``records`` stores what should exist, ``placement`` decides the next change, ``actors`` carries it out in Ray, and
``reconciler`` repeats these three. ``members`` starts, resizes and stops an ensemble for a user, and ``attachment``
connects a caller's process to one.
"""
