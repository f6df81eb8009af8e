"""The last release's tests can be imported with today's package, so that ``tests.last_release`` can run them."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.paxos.messages import Member
from tests.support.moved_names import follow_moves, follow_renames, infer_renames

OLD_TEST = """\
from concoord_ray.paxos.former_module import (
    Member as Moved,
    NoSuchName,
)
class Derived(NoSuchName): ...
"""


def test_a_moved_name_is_found_and_a_missing_name_skips_only_its_users() -> None:
    source = follow_moves(OLD_TEST)
    assert source.splitlines()[4] == OLD_TEST.splitlines()[4]
    names: dict[str, Any] = {}
    exec(source, names)
    assert names["Moved"] is Member
    for use in (names["NoSuchName"], names["Derived"], lambda: names["NoSuchName"].MEMBER):
        with pytest.raises(pytest.skip.Exception, match="NoSuchName is gone"):
            use()


def test_a_missing_public_name_stays_an_error() -> None:
    source = "from concoord_ray import NoSuchName\n"
    assert follow_moves(source) == source


def test_a_vanished_name_is_replaced_by_its_usual_successor_in_code_alone() -> None:
    renames = infer_renames("-old\n+odd\n~\n-old\n+new\n~\n-old\n+new\n~\n-kept\n+other\n", {"old"})
    assert follow_renames('old.old(kept, "old")  # old\n', renames) == 'new.new(kept, "old")  # old\n'
