"""Data on disk: the records of acceptors, the snapshots of replicas, and how a restart finds them."""
