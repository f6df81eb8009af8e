"""Fixtures for roles that run in the process of the tests."""

from tests.support.roles import no_exit, sent

__all__ = ["no_exit", "sent"]
