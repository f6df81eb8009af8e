"""A path or a URL names the place that its writer means, or is refused."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest

from concoord_ray.api.saved_state.restore_sources import checked_source
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.cluster.records.settings import config_of, with_environment
from concoord_ray.storage.archive.bucket import Bucket, checked_url
from concoord_ray.storage.disk.snapshot_format import checked_target


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_every_path_expands_the_home_directory(home: Path) -> None:
    (home / "x").write_text("numpy")
    assert checked_target("~/x") == checked_source("~/x") == home / "x"
    config = config_of(storage="~/x", archive="file://~/x", runtime_env={"pip": "~/x", "py_modules": ["~"]})
    assert (config.storage, config.archive) == (f"{home}/x", f"file://{home}/x")
    assert config.runtime_env == {"pip": f"{home}/x", "py_modules": [str(home)]}


@pytest.mark.parametrize("name", ["Zoë's Projects", "run#1?", "100%", "c$", "kids'", "a+b"])
def test_a_file_url_is_the_same_with_and_without_escapes(home: Path, name: str) -> None:
    folder = home / name / "archive"
    url = checked_url(folder.as_uri())
    assert url == checked_url(f"file://{folder}") == checked_url(url)
    assert Bucket(url).directory == folder == Path(config_of(storage=folder).storage)


def test_an_archive_under_the_literal_name_is_not_left_behind(home: Path) -> None:
    literal, decoded = home / "my%20state" / "archive", home / "my state" / "archive"
    (literal / "shop").mkdir(parents=True)
    for existing in (home, decoded.parent, decoded / "another"):
        existing.mkdir(parents=True, exist_ok=True)
        with pytest.raises(ConfigurationError, match="move what it has"):
            checked_url(decoded.as_uri())
    (literal / "shop").rename(decoded / "shop")
    assert checked_url(decoded.as_uri()) == f"file://{decoded}"


def test_a_name_that_looks_like_an_escape_is_refused(home: Path) -> None:
    with pytest.raises(ConfigurationError, match="looks like the escape"):
        checked_url((home / "feature%2Fx").as_uri())


@pytest.mark.parametrize("url", ["s3://team/run#1", "s3://team/run?1", "gs://team/$USER", "s3://team/run\r"])
def test_a_url_that_names_another_place_is_refused(url: str) -> None:
    with pytest.raises(ConfigurationError, match=r"ends at|query|env file"):
        checked_url(url)


@pytest.mark.parametrize(
    "text", ['"/data"', "'/data'", "$HOME/data", "/data/${USER}", "/data/$(POD)", "~nobody-here/x"]
)
def test_quotes_and_variables_are_refused(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("CONCOORD_STORAGE", text)
    with pytest.raises(ConfigurationError, match=r"CONCOORD_STORAGE: .*(quote|variable|home)"):
        with_environment({})


def test_data_under_a_mistaken_name_are_pointed_out_and_can_be_opened(home: Path) -> None:
    folder = home / "$HOME" / "data"
    folder.mkdir(parents=True)
    with pytest.raises(ConfigurationError, match="There is something at"):
        config_of(storage="$HOME/data")
    assert config_of(storage=str(folder)).storage == str(folder)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("RUNTIME_ENV", '{"env_vars": {"KEY": "hunter2",}}'),
        ("RUNTIME_ENV", '[{"env_vars": {"KEY": "hunter2"}}]'),
        ("RUNTIME_ENV", '{"env_vars": "KEY=hunter2"}'),
        ("RUNTIME_ENV", '{"env_vars": {"KEY": ["hunter2"]}}'),
        ("RUNTIME_ENV", '{"pip": {"package": ["https://ann:hunter2@host/a.whl"]}}'),
        ("STORAGE", "s3://key:hunter2@host"),
        ("ARCHIVE", '"s3://key:hunter2@host"'),
        ("ARCHIVE", "file://key:hunter2@host"),
        ("LOG_TO", "tcp://key:hunter2@host"),
    ],
)
def test_a_refused_setting_shows_no_secret(monkeypatch: pytest.MonkeyPatch, name: str, text: str) -> None:
    monkeypatch.setenv(f"CONCOORD_{name}", text)
    with pytest.raises(ConfigurationError, match=name) as raised:
        with_environment({})
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))
