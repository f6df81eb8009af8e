"""Client bundles, which run in a Python without packages. The integration tests try server bundles."""

from __future__ import annotations

import subprocess
import zipfile
from pathlib import Path

import pytest

from concoord_ray.cli.classic import proxy_session
from concoord_ray.cli.classic.bundle import write_bundle
from concoord_ray.cli.classic.join_ticket import Endpoint
from concoord_ray.cli.classic.user_classes import load_class
from concoord_ray.errors import ConfigurationError
from tests.support.members import members
from tests.support.pythons import bare_python

PROJECT = {
    "kiosk/__init__.py": "",
    "kiosk/money.py": "class Overdrawn(Exception): ...",
    "kiosk/unused.py": "",
    "kiosk/bank.py": """
from concoord.threadingobject.dlock import DLock
from .money import Overdrawn

class Account:
    def withdraw(self, amount):
        import taxes
        raise Overdrawn(amount + taxes.RATE)
""",
    "taxes.py": "RATE = 2",
    "queue.py": "class Queue: ...",
}


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a user's own objects."""
    folder = tmp_path_factory.mktemp("project")
    for name, source in PROJECT.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    return folder


@pytest.fixture(scope="module")
def client(project: Path) -> Path:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(project)
        return write_bundle("client", project / "dist", ["kiosk.bank.Account", "semaphore.Semaphore"])


def test_bundled_proxies_run_in_a_bare_python(client: Path, project: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(client) as archive:
        archive.extractall(tmp_path / "unpacked")
    script = """
import sys
from semaphoreproxy import Semaphore
from kiosk.bankproxy import Account
from kiosk.money import Overdrawn
try:
    Account(sys.argv[1]).withdraw(5)
except Overdrawn as error:
    print(error, Semaphore.__name__, "ray" in sys.modules)
"""
    with members() as ensemble, pytest.MonkeyPatch.context() as patch:
        patch.chdir(project)
        info = ensemble.create(load_class("kiosk.bank.Account"), name="kiosk.bank.Account")
        endpoint = Endpoint("127.0.0.1", 0, lambda: ensemble.ticket(info))
        done = subprocess.run(
            [bare_python(tmp_path / "bare"), "-c", script, f"127.0.0.1:{endpoint.address[1]}"],
            env={"PYTHONPATH": str(tmp_path / "unpacked"), "HOME": str(Path.home())},
            cwd=tmp_path, timeout=60, capture_output=True, text=True, check=False,
        )  # fmt: skip
        endpoint.close()
        proxy_session._close_all()
    assert (done.stdout, done.stderr) == ("7 Semaphore False\n", "")


def test_a_bundle_has_only_the_modules_it_needs(client: Path) -> None:
    assert client.stat().st_size < 5e6
    with zipfile.ZipFile(client) as archive:
        names = archive.namelist()
    licences = [name.split("/")[2].partition("-")[0] for name in names if "/licenses/" in name]
    assert sorted(licences) == ["cloudpickle", "dnspython", "msgspec", "pycryptodomex", "typing_extensions"]
    own = {
        name
        for name in names
        if name.partition("/")[0]
        not in ("Cryptodome", "cloudpickle", "concoord_ray", "dns", "msgspec", "typing_extensions.py")
    }
    assert {name for name in own if ".dist-info" not in name} == {
        "semaphoreproxy.py", "kiosk/__init__.py", "kiosk/bank.py", "kiosk/bankproxy.py", "kiosk/money.py", "taxes.py",
    }  # fmt: skip


def test_write_bundle_replaces_an_earlier_archive(client: Path) -> None:
    write_bundle("client", client.parent)
    assert len(list(client.parent.iterdir())) == 1


def test_write_bundle_refuses_a_module_that_hides_a_standard_one(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(project)
    with pytest.raises(ConfigurationError, match="would hide Python's own module 'queue'"):
        write_bundle("server", project, ["queue.Queue"])
