"""Record the frames of generated functions: ``python -m tests.formats.frames.recording [EARLIER_RELEASE]``."""

from __future__ import annotations

import ast
import importlib.util
import inspect
import itertools
import json
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.runtime.coroutines.compiler import compile_program
from concoord_ray.runtime.coroutines.frames import Frame, frame_for
from concoord_ray.runtime.coroutines.source import read_source
from tests.formats.frames.functions import HEAD, function
from tests.support.releases import run_in_release

FOLDER = Path(__file__).parent
SEEDS = range(400)
#: A function runs once for each of these. The await with that index raises, to reach ``except`` and ``finally``.
_FAILING_AWAITS = (None, 1, 4)
_MODULE = "generated_function"


@contextmanager
def _imported(text: str) -> Iterator[Any]:
    """Import a module from a file, since the compiler reads a function's source there."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, f"{_MODULE}.py")
        path.write_text(text, encoding="utf-8")
        spec: Any = importlib.util.spec_from_file_location(_MODULE, path)
        module = sys.modules[_MODULE] = importlib.util.module_from_spec(spec)
        try:
            exec(compile(text, path, "exec"), vars(module))
            yield module
        finally:
            del sys.modules[_MODULE]


def _shown(value: Any) -> str:
    """Return a text for a saved value that is the same in every process and every version of Python."""
    if isinstance(value, (list, tuple, set)):
        return f"[{' '.join(sorted(map(_shown, value)) if isinstance(value, set) else map(_shown, value))}]"
    if isinstance(value, dict):
        return _shown(list(value.items()))
    if value is None or isinstance(value, (int, str)):
        return repr(value)
    if hasattr(value, "__next__"):
        return "iterator"
    return f"{getattr(value, '__name__', type(value).__name__)}{getattr(value, 'number', '')}"


def _describe(frame: Frame) -> str:
    """Return a suspended frame's resume point, the saved values that it needs, and its comprehensions' variables."""
    saved = (f"{key}={_shown(frame.saved[key])}" for key in sorted(frame.site.saved.intersection(frame.saved)))
    return " ".join([f"await {frame.position}:", *saved, *sorted(name for name in frame.cells if "$" in name)])


def _suspensions(module: Any, generated: Any, failing_await: int | None) -> Iterator[str]:
    """Run a function to its end, and yield a description of its frame at each suspension."""
    module.reached.clear()
    outer = frame_for(module.consume(generated()) if inspect.isasyncgenfunction(generated) else generated())
    assert outer is not None
    with suppress(KeyError, ValueError, AssertionError):  # The functions raise these on purpose.
        outer.run()
        for index in itertools.takewhile(lambda _: outer.awaited is not None, itertools.count()):
            frame = next(frame for frame in outer.chain() if frame.definition.code is generated.__code__)
            yield f"stop({module.reached[-1]}) is {_describe(frame)}"
            outer.run(KeyError() if index == failing_await else None)


def record(text: str) -> dict[str, list[str]]:
    """Return, for each generated function in a module's text, all that its saved frames depend on."""
    head = text.partition("async def function_")[0]
    lines = text.splitlines(keepends=True)
    records = {}
    for node in ast.parse(text).body:
        if isinstance(node, ast.AsyncFunctionDef) and node.name.startswith("function_"):
            with _imported(head + "".join(lines[node.lineno - 1 : node.end_lineno])) as module:
                records[node.name] = _record_function(module, getattr(module, node.name))
    return records


def _record_function(module: Any, generated: Any) -> list[str]:
    source: Any = read_source(generated.__code__)
    # The table of all awaits also covers the yields, and the branches that no run takes.
    facts = [
        f"await {number} in line {site.line - source.line} needs {sorted(site.saved)}"
        for number, site in compile_program(source).sites.items()
    ]
    for failing_await in _FAILING_AWAITS:
        facts += _suspensions(module, generated, failing_await)
    return list(dict.fromkeys(facts))


def main() -> None:
    text = "\n".join([HEAD, *map(function, SEEDS)])
    frames = json.dumps(record(text), indent=0)
    with zipfile.ZipFile(FOLDER / f"{RELEASE}.zip", "x", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("functions.py", text)
        archive.writestr("frames.json", frames)


if __name__ == "__main__":
    if sys.argv[1:]:
        run_in_release(sys.argv[1], "tests.formats.frames.recording")
    else:
        main()
