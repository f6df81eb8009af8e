"""Which nodes get members.

``placement`` decides that from what ``ray_nodes`` has observed, and ``placement_groups`` reserves the resources.
"""
