"""A key has one text, one name and one ensemble. Stored objects depend on all three, so they never change."""

from __future__ import annotations

from http import HTTPStatus

import pytest

from concoord_ray.protocol.family_keys import (
    key_of,
    keyed_name,
    other_ensembles_error,
    shard_of,
    split_name,
    text_of_key,
)


@pytest.mark.parametrize(
    ("key", "text"), [(0, "0"), (-17, "-17"), (HTTPStatus.OK, "200"), ("17", "'17'"), ("", "''"), ("é'[\n", "'é'[\n'")]
)
def test_a_key_comes_back_from_the_name_of_its_object(key: str | int, text: str) -> None:
    assert (text_of_key(key), key_of(text), keyed_name("users", text)) == (text, key, f"users[{text}]")
    assert split_name(f"users[{text}]") == ("users", text)


@pytest.mark.parametrize("key", [True, 1.0, None, b"a", "\ud800"])
def test_other_values_are_no_keys(key: object) -> None:
    with pytest.raises((TypeError, ValueError), match=r"write (str|int)\(key\)|surrogates"):
        text_of_key(key)


def test_other_names_belong_to_no_family() -> None:
    assert set(map(split_name, ["a", "[1]", "a[]", "a[01]", "a[-0]", "a[b]", "a[1]b"])) == {("", "")}


def test_keys_stay_in_their_ensembles() -> None:
    assert "".join(shard_of(text, ("a", "b", "c")) for text in [*"0123456789", "'é'"]) == "ccbbbbbacac"
    assert "created for one ensemble, and is asked for with ['a', 'b']" in str(
        other_ensembles_error("users", (), ("a", "b"))
    )
