"""Add stories to a release's file for this Python: ``python -m tests.formats.transcripts.write [EARLIER_RELEASE]``.

No story is ever replaced.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from concoord_ray.protocol.version_compatibility import RELEASE
from tests.formats.transcripts.player import Player, Step, playing
from tests.support.releases import run_in_release

FOLDER = Path(os.environ.get("CONCOORD_GOLDEN_FILES") or Path(__file__).parent)
PYTHON = f"python3{sys.version_info.minor}"
BEFORE = "before the backup"
#: How far from a deadline the clock stops.
_MARGIN_S = 0.001
_MOST_DEADLINES = 100


def _read_stories() -> Iterator[tuple[str, str]]:
    for path in sorted(Path(__file__).with_name("stories").glob("*.txt")):
        text = path.read_text(encoding="utf-8")
        first, _, rest = text.partition("\n")
        if first.startswith("kinds: "):
            yield from ((f"{path.stem}-{kind}", rest.replace("KIND", kind)) for kind in first.split()[1:])
        else:
            yield path.stem, text


STORIES = dict(_read_stories())


def sections_of(text: str) -> dict[str, str]:
    """Split a story or a transcript at its headings."""
    _, *parts = re.split(r"^--- (.*)\n", text, flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def steps_in(section: str) -> Iterator[Step]:
    """Yield one step for each statement in a section of a story."""
    for line in section.splitlines():
        caller, mark, code = Step.parse(line)
        yield from (Step(caller, mark, ast.get_source_segment(code, each) or "") for each in ast.parse(code).body)


def entry(number: int, step: Step, answer: list[str]) -> str:
    """Return the text of a step in a transcript."""
    return "".join([f"{number} {step}\n", *(f"    {line}\n" for line in answer)])


def _past_deadlines(player: Player) -> Iterator[Step]:
    """Yield the steps that stop around each deadline, also around those that are set on the way."""
    for _ in range(_MOST_DEADLINES):
        if not (deadlines_s := player.deadlines_s()):
            return
        for seconds in (deadlines_s[0] - _MARGIN_S, deadlines_s[0] + _MARGIN_S):
            if round(seconds, 6) > player.now_s:
                yield Step.parse(f"at({seconds:.6f})")
    raise AssertionError("the story's timers do not end")


def _play(player: Player, first: int, *parts: Iterable[Step]) -> str:
    steps = (step for part in parts for step in part)
    return "".join(entry(number, step, player.play(number, step)) for number, step in enumerate(steps, first))


def record(story: str) -> tuple[bytes, str]:
    """Return the backup and the transcript of a story."""
    sections = {title: list(steps_in(text)) for title, text in sections_of(story).items()}
    first_section = sections.pop(BEFORE)
    watches = [step for step in first_section if step.code.startswith("watch(")]
    before = [step for step in first_section if step not in watches]
    with playing() as player:
        texts = {BEFORE: _play(player, 1, before)}
        backup = player.backup()
        if player.deadlines_s():
            sections["only the clock moves"] = []
        open_calls = {number: before[number - 1].caller for number in player.open_calls()}
        callers = dict.fromkeys(re.sub(r"\.\w+", "", step.caller) for step in before if player.has_session(step.caller))
        callers.pop("operator", None)

    tasks_first = sorted(callers, key=lambda caller: "@" not in caller)
    if callers:
        sections["the callers end"] = [Step(caller, "", "end()") for caller in tasks_first]
    if open_calls:
        sections["the open calls are retried and cancelled"] = [
            Step(caller, "", f"{action}({number})")
            for action in ("retry", "cancel")
            for number, caller in reversed(open_calls.items())
        ]
    for title, steps in sections.items():
        with playing(backup) as player:
            look = [Step.parse("look()")] if steps else []
            texts[title] = _play(player, len(before) + 1, watches, steps, look, _past_deadlines(player))
    return backup, "".join(f"--- {title}\n{text}" for title, text in texts.items() if text)


def main() -> None:
    with zipfile.ZipFile(FOLDER / f"{RELEASE}-{PYTHON}.zip", "a", zipfile.ZIP_DEFLATED) as golden:
        for name, story in STORIES.items():
            if f"{name}.txt" not in golden.namelist():
                backup, transcript = record(story)
                golden.writestr(f"{name}.backup", backup, zipfile.ZIP_LZMA)  # Deflate misses repeated classes.
                golden.writestr(f"{name}.txt", transcript)


if __name__ == "__main__":
    if sys.argv[1:]:
        run_in_release(sys.argv[1], "tests.formats.transcripts.write", CONCOORD_GOLDEN_FILES=str(FOLDER))
    else:
        main()
