"""No name and no locale makes a command fail: what cannot be encoded is escaped."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.operations.sessions import session_lock_table
from concoord_ray.cli.ps import lock_table_as_text
from tests.integration.waiting import PATIENCE_S, until

#: The name of a file in Latin-1, as ``os.listdir`` returns it.
NAME = "caf\udce9"


@pytest.mark.usefixtures("concoord_local")
def test_reports_escape_the_name_of_a_holder_or_waiter() -> None:
    lock = concoord.Lock.options(name="books").remote()
    lock.acquire(name=NAME)
    waiting = lock.acquire.remote(name=NAME)
    until(lambda: concoord.ps().n_waiting)
    assert lock_table_as_text(concoord.ps()).count(r"caf\udce9") >= 2
    (holder,) = concoord.inspect("books").use.holders
    assert holder.name == session_lock_table(holder.session).used[0].holders[0].name == r"caf\udce9"
    assert lock.inspect().holders[0].name == NAME
    lock.release(name=NAME)
    assert ray.get(waiting, timeout=PATIENCE_S)


def test_a_command_escapes_what_its_locale_cannot_print() -> None:
    source = """
import concoord_ray as concoord
from concoord_ray.cli import ls, main
ls.connect = lambda _: None
with concoord.testing.local():
    concoord.Counter.options(name="caf\\xe9").remote()
    raise SystemExit(main.main())
"""
    environment = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    command = [sys.executable, "-c", source, "ls", "--all"]
    assert rb"caf\xe9" in subprocess.check_output(command, env=environment, timeout=PATIENCE_S)
