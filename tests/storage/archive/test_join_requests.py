"""The secret reaches a guest that can write to the bucket, and nobody who only reads it."""

from __future__ import annotations

from pathlib import Path

import msgspec

from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.join_requests import (
    JoinHandler,
    SecretRequest,
    ask_for_hand_over,
    find_join_requests,
    submit_join_request,
)
from concoord_ray.storage.archive.manifest import Successor

SECRET = b"the secret of the first run....."


def test_only_the_guest_that_has_asked_can_read_the_answer(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path.as_uri())
    owner, guest, reader = (
        JoinHandler(bucket, "run", SECRET),
        SecretRequest(bucket, "run"),
        SecretRequest(bucket, "run"),
    )
    assert not owner.answer()
    guest.ask()
    assert guest.secret() is None
    assert owner.answer()
    assert not owner.answer(), "a request costs one write"
    assert (guest.secret(), reader.secret()) == (SECRET, None)
    assert not any(SECRET in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


def test_a_guest_whose_request_was_replaced_asks_again(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path.as_uri())
    owner, first, second = (
        JoinHandler(bucket, "run", SECRET),
        SecretRequest(bucket, "run"),
        SecretRequest(bucket, "run"),
    )
    first.ask()
    second.ask()
    owner.answer()
    assert (first.secret(), second.secret()) == (None, SECRET)
    first.ask()
    owner.answer()
    assert first.secret() == SECRET


def test_an_owner_ignores_the_offers_and_requests_of_the_last_release(tmp_path: Path) -> None:
    bucket, old, new = Bucket(tmp_path.as_uri()), Successor("old", "guest"), Successor("new", "guest")
    owner = JoinHandler(bucket, "run", SECRET)
    bucket.put("guests/offers/run-old", [msgspec.msgpack.encode(old)])
    submit_join_request(bucket, "run", new)
    assert find_join_requests(bucket, "run") == [new]
    bucket.put("guests/request", [msgspec.msgpack.encode({"run_id": "run", "successor": old})])
    assert (owner.answer(), owner.asked_by) == (False, None)
    ask_for_hand_over(bucket, "run", new)
    assert (owner.answer(), owner.asked_by) == (False, new)


def test_a_later_run_does_not_answer_an_old_or_damaged_request(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path.as_uri())
    owner, guest = JoinHandler(bucket, "later", SECRET), SecretRequest(bucket, "earlier")
    guest.ask()
    assert not owner.answer()
    bucket.put("guests/request", [b"damaged"])
    assert not owner.answer()
    assert guest.secret() is None
