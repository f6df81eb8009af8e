"""A dispatcher keeps a ref for as long as anybody may still ask for it."""

from __future__ import annotations

from concoord_ray.on_ray.dispatcher.ref_store import GRACE_S, RefStore


def test_a_ref_goes_only_after_a_whole_grace_without_a_use() -> None:
    shelf = RefStore()
    keys = ("running", "in the state", "leased", "just taken", "unused")
    shelf.add(dict.fromkeys(keys, "ref"))
    shelf.pin("running", "ref")
    shelf.sweep({"in the state", "just taken"}, 0.0)
    shelf.renew(["leased", "running", "unknown"])
    shelf.sweep({"in the state"}, GRACE_S)
    assert [key for key in keys if shelf.get(key)] == ["running", "in the state", "leased", "just taken"]
    shelf.sweep({"in the state"}, 2 * GRACE_S)
    assert [key for key in keys if shelf.get(key)] == ["running", "in the state"]
