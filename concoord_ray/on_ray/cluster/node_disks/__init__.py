"""Find an ensemble's data on the disks of a cluster's nodes.

``disk_scan`` runs one of the ``node_tasks`` on each node, which reads its ``node_disk``. That serves
``start_from_disks``, the ``return_to_data`` of running members, and recoveries (``state_on_disks``).
"""
