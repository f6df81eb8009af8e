"""The manual's classes do what it says, though a snapshot is loaded between any two steps."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from concoord_ray.testing import local
from tests.package.test_documents import _EXPECTED, TEXTS, blocks

_IMPORTS = "import asyncio, time, ray\nimport concoord_ray as concoord\n"
#: The manual shows these classes without their use.
_USES = {
    "Signal": """
signal = Signal.remote()
waiting = signal.wait.remote()
signal.send()
print("woken:", ray.get(waiting))  # woken: None
""",
    "Rendezvous": """
meeting = Rendezvous.remote()
print(ray.get([meeting.meet.remote(name, 2) for name in "ab"]))  # [['a', 'b'], ['a', 'b']]
""",
}


def program_of(text: str) -> str:
    """Return the examples of a page that define a replicated class, and need no Ray."""
    examples = [code for code in blocks("python", text) if "@concoord.replicated" in code and "@ray.remote" not in code]
    examples += [code + use for code in blocks("py", text) for name, use in _USES.items() if f"class {name}:" in code]
    return re.sub(r"^ray\.init.*", "", "\n".join(examples), flags=re.MULTILINE)


@pytest.mark.parametrize("page", [page for page in TEXTS if program_of(TEXTS[page])], ids=lambda page: page.name)
def test_the_examples_print_what_they_say(page: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = program_of(TEXTS[page])
    (tmp_path / "example.py").write_text(_IMPORTS + program)
    with local(restart_every_call=True):
        runpy.run_path(str(tmp_path / "example.py"), run_name="__main__")
    expected = _EXPECTED.findall(program)
    assert [line for line in capsys.readouterr().out.splitlines() if line in expected] == expected
