"""The last release's tests can be imported with today's package, so that ``tests.last_release`` can run them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from concoord_ray.paxos.messages import Member
from concoord_ray.runtime.packages.pinned import pinned
from tests.support.moved_names import follow_moves, follow_renames, former_definitions, infer_renames, vanished_names

OLD_TEST = """\
from concoord_ray.paxos.former_module import (
    Member as Moved,
    NoSuchName,
)
class Derived(NoSuchName): ...
"""


def test_a_moved_name_is_found_and_a_missing_name_skips_only_its_users() -> None:
    source = follow_moves(OLD_TEST, {})
    assert source.splitlines()[4] == OLD_TEST.splitlines()[4]
    names: dict[str, Any] = {}
    exec(source, names)
    assert names["Moved"] is Member
    for use in (names["NoSuchName"], names["Derived"], lambda: names["NoSuchName"].MEMBER):
        with pytest.raises(pytest.skip.Exception, match="NoSuchName is gone"):
            use()


def test_a_name_with_two_homes_has_moved_with_its_neighbours(tmp_path: Path) -> None:
    (tmp_path / "concoord_ray").mkdir()
    (tmp_path / "concoord_ray" / "former_module.py").write_text("pinned = set()\ndef pin(): ...\n")
    names: dict[str, Any] = {}
    former = former_definitions(tmp_path, {"former_module": "renamed"})
    exec(follow_moves("from concoord_ray.renamed import pinned\n", former), names)
    assert names["pinned"] is pinned  # And not the module of that name.


def test_a_missing_public_name_stays_an_error() -> None:
    source = "from concoord_ray import NoSuchName\n"
    assert follow_moves(source, {}) == source


def test_a_vanished_name_is_replaced_by_its_usual_successor_in_code_alone() -> None:
    renames = infer_renames("-old\n+odd\n~\n-old\n+new\n~\n-old\n+new\n~\n-kept\n+other\n", {"old"})
    assert follow_renames('old.old(kept, "old")  # old\n', renames) == 'new.new(kept, "old")  # old\n'


def test_a_renamed_attribute_is_followed_although_a_variable_keeps_its_name() -> None:
    vanished = vanished_names(["self.old = old = 1\n"], ["self.new = old = 1\n"])
    renames = infer_renames("-old\n+new\n", vanished)
    assert follow_renames("old = thing.old(old=old)\n", renames) == "old = thing.new(old=old)\n"
