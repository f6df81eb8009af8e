"""Errors quote a value in short, and without the password of a URL."""

from __future__ import annotations

import pytest

import concoord_ray as concoord
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.ray_connection import find_cluster


@pytest.mark.parametrize("value", [17, "it's", ["a", 1.5], "s3://team/ann@example.org", "ray://head:10001"])
def test_a_short_value_is_its_repr(value: object) -> None:
    assert quoted(value) == repr(value)


@pytest.mark.parametrize("url", ["s3://key:se/cr@et@host/a", "https://secret@host/a", "az://host/a?sig=secret"])
def test_the_credentials_of_a_url_are_masked(url: str) -> None:
    assert "host/a" in quoted(url)
    for n_before in (0, *range(275, 300)):
        assert "se" not in quoted(f"{' ' * n_before}{url}")


def test_errors_shorten_a_large_value(concoord_local: object) -> None:
    large = list(range(100_000))
    family = concoord.Lock.options(name="locks").keyed()
    for call in (
        lambda: family[large],
        lambda: family.contains(large),
        lambda: family["a"].acquire(ttl=large),
        lambda: family["a"].holding(large),
        lambda: family["a"].acquire.options(timeout=large),
        lambda: family["a"].locked.options(idempotency_key=large),
        lambda: concoord.Lock.options(name=large).remote(),
        lambda: concoord.Semaphore.remote(large),
        lambda: concoord.WorkQueue.remote(large),
        lambda: concoord.lease(large),
    ):
        with pytest.raises((TypeError, concoord.ConfigurationError)) as raised:
            call()
        assert len(str(raised.value)) < 1000


def test_a_refused_address_shows_no_password() -> None:
    with pytest.raises(concoord.ConfigurationError, match=r"address https://\*+@head:8265 is for jobs"):
        find_cluster("https://ann:hunter2@head:8265")


def test_a_refusal_is_short_whatever_it_quotes(concoord_local: object) -> None:
    with pytest.raises(concoord.NoSuchObject, match=r"No object is called 'xx.*lists those that exist") as caught:
        concoord.get("x" * 1_000_000)
    assert len(str(caught.value)) < 1000
