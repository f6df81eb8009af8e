"""Which files count as a library's."""

from pathlib import Path

from concoord_ray.runtime.packages.installed import is_installed


def test_packages_count_as_installed_in_any_folder_that_an_installer_has_filled(tmp_path: Path) -> None:
    (tmp_path / "lib-1.dist-info").mkdir()
    (tmp_path / "lib-1.dist-info" / "RECORD").write_text("lib/__init__.py,sha256=x,1\nsingle.py,,\n")
    files = ("lib/inner/part.py", "single.py", "app/__init__.py")
    assert [is_installed(str(tmp_path / file)) for file in files] == [True, True, False]
