"""All that the data of a release can refer to is still as it was, and each tag is in a golden file."""

from __future__ import annotations

import json
import re
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.formats.records import absent
from tests.formats.saved_names import GOLDEN, facts_of, tagged_code

RECORDED: dict[str, list[str]] = json.loads(GOLDEN.read_text(encoding="utf-8"))
#: Each text of ``changes`` that breaks no saved data, with the reason: a ``__setstate__`` converts them, for example.
HARMLESS: dict[str, str] = {
    f"tag:{tag} has lost: {kind} _has_warned": "It only limited a warning, and nothing reads it."
    for tag in ("Set", "replicated Set")
    for kind in ("attribute", "default")
}
HARMLESS["record:snapshot/codes[0] has lost: initial: Dict[Str, Bytes] = ..."] = (
    "Nothing reads it. Unknown keys are ignored."
)
HARMLESS |= {
    f"concoord_ray:{function} has lost: keyword name": "Programs call it, and replicated methods cannot."
    for function in ("backup", "flush", "init", "recover", "restart", "shutdown", "status", "take_over")
}
#: The tags that no golden file can have, each with the reason.
NEVER_SAVED = {"StoredHandle": "Its instances are saved as calls of stored_handle."}


def changes(subject: str, recorded: list[str]) -> Iterator[str]:
    try:
        facts = facts_of(subject)
    except (LookupError, AttributeError, ImportError):
        yield f"{subject} is gone"
        return
    yield from (f"{subject} has lost: {fact}" for fact in absent(recorded, facts))
    for fact in facts:
        kind, _, name = fact.partition(" ")
        if kind in ("attribute", "slot") and fact not in recorded and f"default {name}" not in facts:
            yield f"{subject} has no default for the new {fact}"


def test_nothing_that_saved_data_can_refer_to_has_changed() -> None:
    """``protocol.tags`` has the rules. Never take a line out of ``saved_names.json``."""
    assert {text for subject, facts in RECORDED.items() for text in changes(subject, facts)} == set(HARMLESS)


@pytest.mark.parametrize(
    ("subject", "recorded", "text"),
    [
        ("concoord_ray.former_errors:CallTimeout", [], "is gone"),
        ("tag:Map._former_callback", [], "is gone"),
        ("tag:owning_array", ["parameter 0 dtype"], "has lost: parameter 0 dtype"),
        ("record:refusal", ["0: Str # message"], "has lost: 0: Str # message"),
        ("tag:Yield", [], "has no default for the new slot value"),
    ],
)
def test_a_change_is_noticed(subject: str, recorded: list[str], text: str) -> None:
    assert list(changes(subject, recorded)) == [f"{subject} {text}"]


def tags_in(folder: Path) -> set[str]:
    snapshots = [path.read_bytes() for path in folder.glob("*.backup")]
    for path in folder.rglob("scenes*.zip"):
        with zipfile.ZipFile(path) as golden:
            snapshots += map(golden.read, golden.namelist())
    # The opcodes of a call with a short text and a small number, as in ``tagged("Lock", 1)``.
    call = re.compile(rb"\x8c.([\w ]+)\x94?K.\x86\x94?R", re.DOTALL)
    return {tag.decode() for snapshot in snapshots for tag in call.findall(snapshot)}


def test_each_tag_is_in_a_golden_file(request: pytest.FixtureRequest) -> None:
    """Give a new tag a scene that saves it and goes on with it."""
    missing = tagged_code().keys() - tags_in(GOLDEN.parent)
    unreleased = {tag for tag in missing if f"tag:{tag}" not in RECORDED}
    if unreleased and sys.version_info >= (3, 12):  # An older Python cannot write every scene.
        unreleased &= tags_in(request.getfixturevalue("scenes_just_written"))
    missing -= unreleased
    assert sorted(missing) == sorted(NEVER_SAVED)
