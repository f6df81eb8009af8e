"""A name or key from a Windows file is refused, instead of becoming a second object beside the intended one."""

from __future__ import annotations

import math

import pytest

import concoord_ray as concoord


def test_a_new_name_or_key_does_not_end_in_a_carriage_return(concoord_local: object) -> None:
    with pytest.raises(concoord.ConfigurationError, match="ends in a carriage return"):
        concoord.Lock.options(name="nightly\r", get_if_exists=True).remote()
    with pytest.raises(ValueError, match="ends in a carriage return"):
        concoord.Lock.options(name="locks").keyed()["ada\r"].acquire()


def test_an_older_name_or_family_stays_usable(concoord_local: object, monkeypatch: pytest.MonkeyPatch) -> None:
    named = concoord.Counter.options(name="visits\r", get_if_exists=True)
    with monkeypatch.context() as older:
        older.setattr("concoord_ray.executor.state_machine.lifecycle.object_creation.INPUT_RULES_VERSION", math.inf)
        older.setattr("concoord_ray.executor.state_machine.tables.family_records._ONE_KEY_TYPE_RULES", math.inf)
        named.remote().increment()
        family = concoord.Counter.options(name="counts").keyed()
    assert (named.remote().increment(), family["ada\r"].increment()) == (2, 1)
