"""Which grant a call is for, given only the grants and the caller's blocks."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from concoord_ray.errors import GrantLost
from concoord_ray.objects.expiries import UnreleasedGrant
from concoord_ray.objects.grant_selection import select_grants
from concoord_ray.protocol.callers import BlockId, Owner
from concoord_ray.runtime.context import CallContext, entered


def grant(number: int, holder: str, block: BlockId | None = None, *, label: str | None = None) -> UnreleasedGrant:
    return UnreleasedGrant(Owner(1, holder, label, block=block), number, why="")


def expired(number: int, holder: str, block: BlockId | None = None) -> UnreleasedGrant:
    return UnreleasedGrant(Owner(1, holder, block=block), number)


def selected(
    grants: list[UnreleasedGrant], caller: str, block: BlockId | None = None, name: str | None = None, **options: Any
) -> list[int]:
    """Return the numbers of the grants that a call of ``caller`` is for."""
    live = [grant for grant in grants if not grant.has_expired]
    expiries = Mock(of_scope=lambda _: [grant for grant in grants if grant.has_expired])
    with entered(CallContext(Mock(), 1, 1, caller, 1, Owner(1, caller, block=block))):
        return [grant.number for grant in select_grants(expiries, lambda _: live, name, **options)]


def test_a_name_selects_the_grant_of_any_caller_unless_two_have_it() -> None:
    grants = [grant(1, "a", label="night"), grant(2, "b", label="day")]
    assert selected(grants, "b", name="night") == [1]
    with pytest.raises(RuntimeError, match="2 unreleased grants"):
        selected([*grants, grant(3, "c", label="night")], "b", name="night")


def test_an_extension_passes_over_older_grants_only_if_they_have_expired() -> None:
    assert selected([expired(1, "a"), grant(2, "a")], "a") == [2]
    with pytest.raises(RuntimeError, match="not known which grant"):
        selected([grant(1, "a"), grant(2, "a")], "a")


def test_a_task_in_a_block_goes_by_its_own_grant_first() -> None:
    of_block = grant(1, "holder", BlockId("holder", 7, is_named=True))
    inside = BlockId("holder", 7)
    assert selected([of_block], "task", inside) == [1]
    assert selected([of_block, grant(2, "task")], "task", inside) == [2]
    assert selected([of_block, grant(2, "holder")], "holder", inside) == [1]


def test_a_release_without_a_grant_is_late_if_its_scope_has_lost_one_and_else_a_signal() -> None:
    assert selected([expired(1, "a"), grant(2, "b")], "c", is_release=True) == [1]
    assert selected([grant(2, "b")], "c", is_release=True) == []


def test_the_end_of_a_block_whose_grant_is_gone_selects_no_other() -> None:
    with pytest.raises(GrantLost):
        selected([grant(2, "a")], "a", BlockId("a", 7, is_exact=True, is_named=True), is_release=True)
