"""Compare-and-set on the put-if-absent of Ray's GCS."""

from __future__ import annotations

import pytest

from concoord_ray.on_ray.cluster.records import gcs_register
from concoord_ray.on_ray.cluster.records.gcs_register import Register, register_names
from tests.support.fake_cluster import Store

REGISTER = Register("plan", "here")


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    store = Store()
    monkeypatch.setattr(gcs_register, "records", lambda: store)
    return store


def test_only_the_last_value_is_kept(store: Store) -> None:
    assert REGISTER.read() == (0, None)
    assert REGISTER.compare_and_set(0, b"first")
    assert REGISTER.compare_and_set(1, b"second")
    assert REGISTER.read() == (2, b"second")
    assert list(store.records) == ["plan:here:2"]
    assert register_names("plan") == {"here"}


def test_of_two_changes_of_one_value_the_second_fails() -> None:
    assert REGISTER.compare_and_set(0, b"ours")
    assert not REGISTER.compare_and_set(0, b"theirs")
    assert REGISTER.compare_and_set(0, b"ours"), "a put that Ray has repeated"


def test_a_change_fails_even_if_its_number_has_been_freed() -> None:
    REGISTER.compare_and_set(0, b"first")
    REGISTER.compare_and_set(1, b"second")
    assert not REGISTER.compare_and_set(0, b"late")
    assert REGISTER.read() == (2, b"second")
