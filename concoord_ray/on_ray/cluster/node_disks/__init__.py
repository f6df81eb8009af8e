"""Find an ensemble's data on the disks of a cluster's nodes.

``disk_scan`` runs one of the ``node_tasks`` on each node, which reads the local disk (``node_disk``). The results serve
restarts (``start_from_disks``), running members (``return_to_data``), recoveries (``state_on_disks``), and updates
(``cluster.older_disks``).
"""
