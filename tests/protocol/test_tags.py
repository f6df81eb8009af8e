"""A tag belongs to one class, and a release refuses the tags and versions that it does not know."""

from __future__ import annotations

import pickle

import pytest

from concoord_ray.protocol.callers import Owner
from concoord_ray.protocol.tags import reduce_tagged, stored, tagged


def test_a_class_is_found_by_its_tag() -> None:
    find, arguments = reduce_tagged(Owner)
    assert arguments == ("Owner", 1)
    assert find(*arguments) is Owner


def test_a_copied_class_cannot_keep_the_tag_of_its_original() -> None:
    with pytest.raises(ValueError, match="Copy needs another tag than 'Owner'"):
        stored("Owner")(type("Copy", (), {}))
    assert tagged("Owner", 1) is Owner


@pytest.mark.parametrize(("tag", "version"), [("Owner", 4), ("Unheard of", 1)])
def test_a_tag_or_version_of_a_later_release_is_refused(tag: str, version: int) -> None:
    with pytest.raises(pickle.UnpicklingError, match="another release"):
        tagged(tag, version)
