"""Errors quote a value in short, and without the password of a URL."""

from __future__ import annotations

import traceback

import pytest
import ray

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


HUGE = "x" * 100_000


@concoord.replicated
class Strict:
    def check(self, text: str) -> None:
        raise ValueError(text)


def test_a_missing_key_is_shortened_in_the_message_and_whole_in_the_args(concoord_local: object) -> None:
    prices, tags = concoord.Map.remote(), concoord.Set.remote()
    for call in (lambda: prices[HUGE], lambda: tags.remove(HUGE), lambda: ray.get(prices.pop.remote(HUGE))):
        with pytest.raises(KeyError) as caught:
            call()
        assert getattr(caught.value, "cause", caught.value).args == (HUGE,)
        assert len("".join(traceback.format_exception(caught.value))) < 10_000
    with pytest.raises(KeyError) as caught:
        prices["tea"]
    assert (type(caught.value), str(caught.value)) == (KeyError, "'tea'")


def test_errors_shorten_names_and_tokens(concoord_local: object) -> None:
    lock, family = concoord.Lock.remote(), concoord.Lock.options(name="locks").keyed()
    for call in (
        lambda: getattr(lock, HUGE),
        lambda: setattr(lock, HUGE, 1),
        lambda: getattr(family, HUGE),
        lambda: family.each(HUGE),
        lambda: lock.holding(**{HUGE: 1}),
        lambda: lock.acquire(**{HUGE: 1}),
        lambda: lock.acquire(name=[HUGE]),
        lambda: lock.acquire.options(**{HUGE: 1}),
        lambda: concoord.Lock.options(**{HUGE: 1}),
        lambda: concoord.Map.remote(**{HUGE: 1}),
        lambda: concoord.Election.remote().resign(HUGE),
    ):
        with pytest.raises((AttributeError, TypeError, concoord.GrantLost), match="xxx") as caught:
            call()
        assert len("".join(traceback.format_exception(caught.value))) < 10_000


def test_the_error_of_a_users_method_stays_whole(concoord_local: object) -> None:
    with pytest.raises(ValueError, match="xxx") as caught:
        Strict.remote().check(HUGE)
    assert caught.value.args == (HUGE,)


class Sealed(Exception):
    def __getattribute__(self, name: str) -> object:
        raise LookupError(name)


def test_shortening_reads_no_attribute_of_a_users_exception() -> None:
    @concoord.replicated
    class Vault:
        def open(self) -> None:
            raise Sealed("on purpose")

    raised = None
    with concoord.testing.local():
        try:
            Vault.remote().open()
        except Exception as error:  # ``pytest.raises`` would read its attributes.
            raised = type(error)
    assert raised is Sealed
