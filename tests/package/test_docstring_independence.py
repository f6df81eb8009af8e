"""Editing a docstring changes neither the version of a stored class nor the size of a call."""

from __future__ import annotations

import json
import os
import pickle
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import testing

#: Matches the opening of the docstring of a class or a function.
_OPENING = re.compile(r':(?:  #.*)?\n +"""')

_PROGRAM = '''
import asyncio, json, pickle
import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.api.durable_map.map_object import MapOfChunks
from concoord_ray.protocol.commands import Call, Create, encode_message
from concoord_ray.runtime.pickling.class_versions.code_versions import version_of
from concoord_ray.testing.in_process import _SteppingClient
from concoord_ray.threadingobject import DLock

@concoord.replicated
class Keeper:
    """Uses shipped classes."""
    def __init__(self):
        self.lock = DLock()
    async def keep(self, handle):
        """Store a handle."""
        await asyncio.sleep(0)
        self.handle, self.at = handle, concoord.now()

@concoord.replicated
class Prices(concoord.Map):
    """Inherits from a shipped class."""

sizes = []
begin = _SteppingClient.begin
def measure(client, call):
    if isinstance(call.command, Call):
        sizes.append(len(encode_message(call.command)))
    begin(client, call)
_SteppingClient.begin = measure

with concoord.testing.local():
    keeper = Keeper.remote()
    shipped = [concoord.Lock.remote(), concoord.Map.remote(), concoord.WorkQueue.remote()]
    handles = [keeper, Prices.remote(), *shipped]
    for handle in handles:
        keeper.keep(handle)
    print(json.dumps({
        "docstrings": [objects.Lock.acquire.__doc__, MapOfChunks.__doc__, Keeper.__doc__],
        "versions": [handle.concoord_info().about.class_id.hex() for handle in handles],
        "version of durable_map": version_of(MapOfChunks).id.hex(),
        "calls": sizes,
        "handles of shipped objects": [len(pickle.dumps(handle.concoord_info())) for handle in shipped],
    }))
'''


def measure(folder: Path, addition: str) -> Any:
    """Run the program with a copy of the package, and with ``addition`` at the start of the docstrings of both."""
    shutil.copytree(Path(concoord.__file__).parent, folder / "concoord_ray", ignore=shutil.ignore_patterns("*.pyc"))
    (folder / "program.py").write_text(_PROGRAM)
    for path in folder.rglob("*.py"):
        path.write_text(_OPENING.sub(lambda opening: opening[0] + addition, path.read_text("utf-8")), "utf-8")
    environment = os.environ | {"PYTHONPATH": str(folder)}
    ran = subprocess.run(
        [sys.executable, "program.py"], cwd=folder, env=environment, stdout=subprocess.PIPE, check=True, timeout=140
    )
    return json.loads(ran.stdout)


@pytest.mark.weekly
def test_docstrings_count_neither_for_versions_nor_for_the_size_of_calls(tmp_path: Path) -> None:
    before, after = measure(tmp_path / "a", ""), measure(tmp_path / "b", "An edit.\n\n")
    assert all("An edit." in text for text in after.pop("docstrings"))
    assert not any("An edit." in text for text in before.pop("docstrings"))
    assert len(before["calls"]) >= len(before["versions"])
    assert after == before


def test_a_handle_of_a_subclass_carries_only_the_summaries_of_inherited_methods() -> None:
    @concoord.replicated
    class Prices(concoord.Map[str, int]):
        def double(self, name: str) -> None:
            """Double a price.

            The price must exist.
            """

    with testing.local():
        prices: Any = pickle.loads(pickle.dumps(Prices.remote()))
        assert prices.set.__doc__ == "Set the value of a key."
        assert prices.double.__doc__.endswith("The price must exist.")
        assert "Args:" in str(concoord.Map.remote().set.__doc__)
