"""The fixture for tests that start and stop ensembles without Ray."""

from tests.support.fake_cluster import cluster

__all__ = ["cluster"]
