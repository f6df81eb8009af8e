"""Deploy releases of a module one after another, each from a file of its own, as new processes would."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.testing import LocalEnsemble
from tests.runtime.pickling.releases import Load

Release = Callable[..., Any]


@pytest.fixture(name="release")
def release_fixture(load: Load, tmp_path: Path, concoord_local: LocalEnsemble) -> Release:
    """Return a function that loads a module from a file, after replacing each old text by the new one behind it."""
    numbers = count()

    def release(
        source: str, *edits: str, name: str = "shop", has_file: bool = True, evaluates_annotations: bool = False
    ) -> Any:
        source = textwrap.dedent(source)
        for old, new in zip(edits[::2], edits[1::2], strict=True):
            assert old in source
            source = source.replace(old, new)
        (folder := tmp_path / str(next(numbers))).mkdir()
        if has_file:
            (folder / f"{name}.py").write_text(source)
        return load(source, name, str(folder), evaluates_annotations=evaluates_annotations)

    return release
