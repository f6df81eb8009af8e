"""Each write into the interpreter is tried first. The trial passes here, and fails if the write does nothing."""

from __future__ import annotations

import ctypes
import sys
from typing import Any

import pytest

from concoord_ray.interpreter.cpython import hash_of_none, object_fields, set_layouts, stdlib_patches
from concoord_ray.runtime import hash_numbers


def do_nothing(*_: Any) -> None:
    pass


def on_a_copy(field_of: Any) -> Any:
    return lambda value: ctypes.c_ssize_t(field_of(value).value)


@pytest.mark.parametrize(
    ("owner", "write", "broken", "probe"),
    [
        (object_fields, "_set_dict", do_nothing, object_fields._can_replace_dicts),
        (object_fields, "_swap_fields", do_nothing, object_fields._can_move_in_deques),
        (object_fields, "_index_of", on_a_copy(object_fields._index_of), object_fields._can_move_indexes),
        (set_layouts, "_write_table", do_nothing, set_layouts._can_copy_layouts),
        (hash_of_none, "tp_hash", on_a_copy(hash_of_none.tp_hash), hash_of_none.can_set_hashes),
        (hash_numbers, "_cached_hash", on_a_copy(hash_numbers._cached_hash), hash_numbers._can_clear_hashes),
    ],
)
def test_a_probe_sees_the_effect(owner: Any, write: str, broken: Any, probe: Any) -> None:
    assert probe() == (owner is not hash_numbers or sys.version_info >= (3, 14))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, write, broken)
        assert not probe()


@pytest.mark.parametrize(("owner", "write"), [(stdlib_patches.Redirect, "apply"), (stdlib_patches, "_type_modified")])
def test_no_method_runs_if_patches_have_no_effect(owner: Any, write: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stdlib_patches.check_effects()
    monkeypatch.setattr(owner, write, do_nothing)
    with pytest.raises(RuntimeError, match="in this Python"):
        stdlib_patches.check_effects()
