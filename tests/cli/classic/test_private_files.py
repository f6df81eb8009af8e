"""The user's token is created once, and neither it nor Ray's directory is used if others have access."""

from __future__ import annotations

import os
import pwd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from concoord_ray.cli.classic.private_files import private_directory, token_file, users_token
from concoord_ray.errors import ConfigurationError


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def test_the_first_uses_agree_on_one_private_token(home: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        (token,) = set(pool.map(lambda _: users_token(), range(8)))
    assert len(token) == 64
    assert {path.name: path.stat().st_mode & 0o777 for path in home.rglob("*")} == {".concoord": 0o700, "token": 0o600}
    token_file().unlink()
    assert users_token() != token


def test_an_open_or_empty_token_file_is_refused() -> None:
    users_token()
    token_file().chmod(0o640)
    with pytest.raises(ConfigurationError, match="chmod 600"):
        users_token()
    token_file().chmod(0o600)
    token_file().write_text("\n")
    with pytest.raises(ConfigurationError, match="is empty"):
        users_token()


def test_without_a_home_directory_the_error_names_the_variable(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(home / "absent"))
    with pytest.raises(ConfigurationError, match="set CONCOORD_TOKEN"):
        users_token()


@pytest.mark.skipif(os.geteuid() != 0, reason="sudo makes a process root")
def test_under_sudo_the_token_belongs_to_the_user_who_typed_it(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tutorial starts its nameserver with sudo."""
    theirs = home / "alice"
    theirs.mkdir()
    os.chown(theirs, 1234, 1234)
    monkeypatch.setattr(pwd, "getpwnam", lambda name: SimpleNamespace(pw_dir=str(home / name)))
    monkeypatch.setenv("SUDO_USER", "alice")
    assert users_token() == (theirs / ".concoord" / "token").read_text()
    assert {path.stat().st_uid for path in theirs.rglob("*")} == {1234}


def test_a_directory_that_somebody_has_prepared_is_refused(tmp_path: Path) -> None:
    directory = private_directory(tmp_path)
    directory.chmod(0o777)
    with pytest.raises(ConfigurationError, match=r"not private.*chmod 700"):
        private_directory(tmp_path)
    directory.chmod(0o700)
    assert private_directory(tmp_path) == directory
    directory.rmdir()
    directory.symlink_to(tmp_path)
    with pytest.raises(ConfigurationError, match="not private"):
        private_directory(tmp_path)
