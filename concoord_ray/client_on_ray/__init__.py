"""The caller's side on Ray. ``client`` makes the calls and needs no Ray; this folder adds the parts that need it.

``ensemble_connection`` finds an ensemble by its name and keeps this process's client for it. ``object_refs`` supplies
the results of ``.remote()``, and ``reference_counting`` keeps unnamed objects alive while Ray's processes have handles
of them. ``relay`` carries the connections of a process that is outside the cluster, and uses Ray Client.
"""
