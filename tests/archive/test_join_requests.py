"""The secret reaches a guest that can write to the bucket, and nobody who only reads it."""

from __future__ import annotations

from pathlib import Path

from concoord_ray.archive.bucket import Bucket
from concoord_ray.archive.join_requests import JoinHandler, JoinRequest

SECRET = b"the secret of the first run....."


def test_only_the_guest_that_has_asked_can_read_the_answer(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path.as_uri())
    owner, guest, reader = JoinHandler(bucket, "run", SECRET), JoinRequest(bucket, "run"), JoinRequest(bucket, "run")
    assert not owner.answer()
    guest.ask()
    assert guest.secret() is None
    assert owner.answer()
    assert not owner.answer(), "a request costs one write"
    assert (guest.secret(), reader.secret()) == (SECRET, None)
    assert not any(SECRET in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


def test_a_guest_whose_request_was_replaced_asks_again(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path.as_uri())
    owner, first, second = JoinHandler(bucket, "run", SECRET), JoinRequest(bucket, "run"), JoinRequest(bucket, "run")
    first.ask()
    second.ask()
    owner.answer()
    assert (first.secret(), second.secret()) == (None, SECRET)
    first.ask()
    owner.answer()
    assert first.secret() == SECRET


def test_a_later_run_does_not_answer_an_old_or_damaged_request(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path.as_uri())
    owner, guest = JoinHandler(bucket, "later", SECRET), JoinRequest(bucket, "earlier")
    guest.ask()
    assert not owner.answer()
    bucket.put("guests/request", [b"damaged"])
    assert not owner.answer()
    assert guest.secret() is None
