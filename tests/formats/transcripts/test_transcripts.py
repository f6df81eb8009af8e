"""After loading a golden backup, this release gives the answers that the release which wrote it gave."""

from __future__ import annotations

import ast
import contextlib
import difflib
import gc
import inspect
import re
import zipfile
from collections.abc import Iterator

import pytest

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.cli.classic import samples
from concoord_ray.cli.classic.endpoints import Endpoints
from concoord_ray.protocol.version_compatibility import LAST_RELEASE
from concoord_ray.runtime.methods import method_flags
from tests.formats.transcripts.player import OtherBytecode, Step, playing
from tests.formats.transcripts.write import BEFORE, FOLDER, PYTHON, STORIES, entry, record, sections_of, steps_in


def _golden_stories() -> list[tuple[str, str]]:
    found = []
    for path in sorted(FOLDER.glob(f"*-{PYTHON}.zip")):
        with zipfile.ZipFile(path) as golden:
            found += [(path.name, name.removesuffix(".txt")) for name in golden.namelist() if name.endswith(".txt")]
    return found


GOLDEN = _golden_stories()
#: What ``make test`` plays. A call of ``durable_map`` takes as long as a whole story without one.
_QUICK = [(file, story) for file, story in GOLDEN if file.startswith(f"{LAST_RELEASE}-") and "durable_map" not in story]
#: Before 1.0.0rc5, a map returned the old results of changed items, with a warning.
_CHANGED_ITEMS = re.compile(r"(durable_map\(.* key=.*\n)    returns .*\n    logs: WARNING\n")
#: And an upgrade to an earlier class did nothing, with a warning.
_EARLIER_CLASS = re.compile(r"(upgrade\(shop, Shop, migrate\)\n)    returns .*\n    warns: EditedClassWarning\n")


def read(file: str, story: str) -> tuple[bytes, str]:
    with zipfile.ZipFile(FOLDER / file) as golden:
        transcript = golden.read(f"{story}.txt").decode()
        transcript = _EARLIER_CLASS.sub(r"\1    raises UpgradeRefused\n", transcript)
        return golden.read(f"{story}.backup"), _CHANGED_ITEMS.sub(r"\1    raises ObjectExists\n", transcript)


def first_difference(backup: bytes, transcript: str) -> str:
    """Make the calls of a transcript, and describe the first whose answer differs.

    Every other section first saves and loads the state once more.
    """
    sections = sections_of(transcript)
    before = dict(re.findall(r"^(\d+) (.*)", sections.pop(BEFORE), re.MULTILINE))
    for place, (title, text) in enumerate(sections.items()):
        with playing(backup, saves_again=place % 2 == 1) as player, contextlib.suppress(OtherBytecode):
            for recorded, number, call in re.findall(r"^((\d+) (.*)\n(?:    .*\n)*)", text, re.MULTILINE):
                step = Step.parse(call)
                present = entry(int(number), step, player.play(int(number), step))
                if present != recorded:
                    lines = difflib.ndiff(recorded.splitlines(), present.splitlines())
                    woken = sorted(before.keys() & re.findall(r"call (\d+)", recorded + present), key=int)
                    legend = [f"call {each} was {before[each]}" for each in woken]
                    return "\n".join([f"In the section {title!r}, - is recorded and + is present:", *lines, *legend])
    return ""


def check(backup: bytes, transcript: str) -> None:
    if difference := first_difference(backup, transcript):
        pytest.fail(difference, pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def _quick_collections() -> Iterator[None]:
    """Each section ends with a garbage collection, which would otherwise visit all that pytest has collected."""
    gc.freeze()
    yield
    gc.unfreeze()


@pytest.mark.parametrize(("file", "story"), _QUICK)
def test_a_backup_of_the_last_release_gives_its_recorded_answers(file: str, story: str) -> None:
    check(*read(file, story))


@pytest.mark.parametrize(("file", "story"), [case for case in GOLDEN if case not in _QUICK])
def test_any_other_golden_backup_gives_its_recorded_answers(file: str, story: str) -> None:
    check(*read(file, story))


_RELEASED = {story for _, story in GOLDEN}


@pytest.mark.parametrize(
    "story", [pytest.param(name, marks=[pytest.mark.weekly] if name in _RELEASED else []) for name in STORIES]
)
def test_this_release_repeats_the_transcript_that_it_would_write(story: str) -> None:
    check(*record(STORIES[story]))


def test_a_difference_shows_the_call_and_both_answers() -> None:
    backup, transcript = record(f"--- {BEFORE}\ncreate('n', Counter, 41)\n--- counting\nann> n.increment()")
    lines = first_difference(backup, transcript.replace("returns 42", "returns 7")).splitlines()
    assert {"  2 ann> n.increment()", "-     returns 7", "+     returns 42"} <= set(lines)


def _called_after_the_backup(story: str) -> set[str]:
    """Return "Class.method" for each method that a story calls on an object of its backup."""
    sections = sections_of(story)
    before = sections.pop(BEFORE)
    classes = dict(re.findall(r'create\("(\w+)", (\w+)', before)) | dict(re.findall(r'"(\w+)", (MultiLock)', before))
    trees = [ast.parse(step.code) for text in sections.values() for step in steps_in(text)]
    called = set()
    for node in (node for tree in trees for node in ast.walk(tree)):
        match node:
            case ast.Call(ast.Attribute(ast.Name(name), method)) if name in classes:
                called.add(f"{classes[name]}.{method}")
    return called


def test_the_stories_call_every_public_method_of_every_shipped_object() -> None:
    classes = [*objects.PLAIN.values(), *(getattr(samples, name) for name in samples.__all__), Endpoints]
    methods = {f"{cls.__name__}.{name}" for cls in classes for name in method_flags(cls)}
    properties = inspect.getmembers(concoord.MultiLock, inspect.isdatadescriptor)
    methods |= {f"MultiLock.{name}" for name, _ in properties if not name.startswith("_")}
    assert sorted(methods.difference(*map(_called_after_the_backup, STORIES.values()))) == []


def test_this_python_has_golden_transcripts() -> None:
    assert "map" in _RELEASED, "Write them with a release that runs on this Python."
