"""``concoord bundle``: write an archive that runs where nothing can be installed. Needs no cluster.

A bundle is a wheel that contains this package and its dependencies, but neither Python nor Ray. A client bundle needs
no Ray; a server bundle needs Ray to be installed. A bundle can be unpacked into a directory on ``PYTHONPATH``, or be an
entry of ``py_modules`` in Ray's ``runtime_env``. Ray treats files of the same name as identical, so the file name
includes a hash of the contents.

The user's classes are included, with the modules that they import from the same directory, and with their *proxies*:
generated client stubs that need no Ray. A missing proxy is generated as ``concoord object`` would write it.
"""

from __future__ import annotations

import argparse
import ast
import base64
import contextlib
import hashlib
import itertools
import re
import sys
import sysconfig
import zipfile
from collections.abc import Iterable, Iterator
from importlib import metadata
from importlib.util import resolve_name
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from concoord_ray.cli.classic.proxy_source import proxy_source
from concoord_ray.cli.classic.user_classes import ClassLocation, load, locate
from concoord_ray.errors import ConfigurationError

_OURS = __name__.partition(".")[0]
_FOLDER = Path("dist")
#: The packages that a proxy needs. uvloop is left out: without it, the client uses Python's own event loop.
_CLIENT_PACKAGES = ("cloudpickle", "dnspython", "msgspec", "pycryptodomex", "typing_extensions")
#: Files of a dependency that are never imported. This package itself is copied whole.
_LEFT_OUT = re.compile(r"(^|/)(__pycache__|tests?|SelfTest|bin|\.\.)/|\.(pyx|pxd|pyi|c|h)$")
_LICENCE = re.compile(r"\.dist-info/(licenses/.*|(LICEN[CS]E|COPYING|NOTICE)[^/]*)$", re.IGNORECASE)
#: The timestamp of every file in the archive, the earliest possible, so that builds are reproducible.
_TIME = (1980, 1, 1, 0, 0, 0)

_COMMAND = '''#!/usr/bin/env python3
"""The ``concoord`` command of this directory. A Ray cluster that it starts imports what is here, too."""

import os
import sys

os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (sys.path[0], os.environ.get("PYTHONPATH"))))

from concoord_ray.cli.main import main

sys.exit(main())
'''


def add_parser(subparsers: Any, _: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = subparsers.add_parser(
        "bundle",
        help="write an archive that runs where nothing can be installed",
        description=f"Write an archive into {_FOLDER}/, for the same version of Python and kind of machine: to unpack "
        "on PYTHONPATH, or as an entry of py_modules in Ray's runtime_env.",
    )
    parser.add_argument(
        "kind",
        choices=("client", "server"),
        help="client: what proxies need, without Ray. server: also this command, for where only Ray is installed",
    )
    parser.add_argument(
        "objects",
        nargs="*",
        default=[],
        metavar="MODULE.CLASS",
        help="objects that go in, with their proxies and the modules that they import from beside them",
    )
    parser.set_defaults(run=run)


def run(options: argparse.Namespace) -> int:
    """Write a bundle, and print how to use it."""
    try:
        archive = write_bundle(options.kind, _FOLDER, options.objects)
    except OSError as error:
        raise ConfigurationError(f"{error.filename} cannot be written or read: {error.strerror}.") from error
    print(f"Wrote {archive} ({archive.stat().st_size / 1e6:.1f} MB).")
    print(f"Unpack it with: python3 -m zipfile -e {archive.name} FOLDER. Then set PYTHONPATH=FOLDER.")
    if options.kind == "server":
        print("There 'python3 FOLDER/concoord' is the concoord command.")
    return 0


def write_bundle(kind: str, folder: Path, objects: Iterable[str] = ()) -> Path:
    """Write a bundle into ``folder``, and return its path. Earlier bundles of the same ``kind`` there are deleted.

    ``kind`` is "client" or "server". ``objects`` are the user's own classes to include, as "module.Class". Raises
    ConfigurationError if such a class is not found.
    """
    version = metadata.version(_OURS)
    if "+" in version:  # Only a bundle has a local version, which is added below.
        raise ConfigurationError("A bundle cannot create bundles: run this where concoord_ray is installed.")
    files = dict(_package_files())
    licences: dict[str, bytes] = {}
    for path, content in itertools.chain.from_iterable(map(_files_of, _dependencies(kind))):
        if ".dist-info/" in path:  # A wheel may have only one such directory, so the licences move into ours.
            licences[path] = content
        else:
            files[path] = content
    for path, content in _files_of_objects(objects):
        if files.setdefault(path, content) != content:
            raise ConfigurationError(f"{path} would be in the bundle twice, with different contents: rename one.")
    if kind == "server":
        files["concoord"] = _COMMAND.encode()  # The launcher script.
    digest = hashlib.sha256(b"".join(name.encode() + content for name, content in sorted(files.items()))).hexdigest()
    version = f"{version}+{kind}.{digest[:8]}"
    tag = _wheel_tag()
    _add_metadata(files, version, tag, licences)
    folder.mkdir(parents=True, exist_ok=True)
    for earlier in folder.glob(f"{_OURS}-*+{kind}.*.whl"):
        earlier.unlink()
    archive = folder / f"{_OURS}-{version}-{tag}.whl"
    _write_zip(archive, files)
    return archive


def _dependencies(kind: str) -> list[metadata.Distribution]:
    """Return the distributions that go into a bundle. A server has Ray installed, with all that Ray needs."""
    if kind != "server":
        return list(needed_by(*_CLIENT_PACKAGES).values())
    left_out = {canonicalize_name(_OURS), *needed_by("ray")}
    return [distribution for name, distribution in needed_by(f"{_OURS}[dns]").items() if name not in left_out]


def _wheel_tag() -> str:
    """Return the tag for this Python and kind of machine, such as "cp311-cp311-linux_x86_64"."""
    python = f"cp{sys.version_info.major}{sys.version_info.minor}"
    return f"{python}-{python}-{re.sub(r'[-.]', '_', sysconfig.get_platform())}"


def _add_metadata(files: dict[str, bytes], version: str, tag: str, licences: dict[str, bytes]) -> None:
    """Add the ``.dist-info`` directory that makes ``files`` a wheel, with the licences of the dependencies."""
    about = f"{_OURS}-{version}.dist-info"
    for path, content in licences.items():
        distribution, _, rest = path.partition(".dist-info/")
        files[f"{about}/licenses/{distribution}/{rest.removeprefix('licenses/')}"] = content
    files[f"{about}/METADATA"] = f"Metadata-Version: 2.1\nName: {_OURS}\nVersion: {version}\n".encode()
    files[f"{about}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: {_OURS}\nRoot-Is-Purelib: false\nTag: {tag}\n".encode()
    files[f"{about}/RECORD"] = _record(files, f"{about}/RECORD")


def _write_zip(archive: Path, files: dict[str, bytes]) -> None:
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as writing:
        for path, content in sorted(files.items()):
            entry = zipfile.ZipInfo(path, _TIME)
            entry.compress_type = zipfile.ZIP_DEFLATED
            mode = 0o100755 if path == "concoord" else 0o100644
            entry.external_attr = mode << 16  # A zip file has the Unix mode in the upper half.
            writing.writestr(entry, content)


def _package_files() -> Iterator[tuple[str, bytes]]:
    """Yield the files of this package, from wherever it was imported."""
    top = Path(__file__).parents[2]
    for path in top.rglob("*"):
        if path.is_file() and "__pycache__" not in path.parts:
            yield Path(_OURS, path.relative_to(top)).as_posix(), path.read_bytes()


def _files_of_objects(objects: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the path and contents of each module that the user's classes need, and of each class's proxy."""
    for location in map(locate, objects):
        cls = load(location)
        if location.top is not None:  # It is the user's source. Of an installed class, include only the proxy.
            top = location.module.partition(".")[0]
            if top in sys.stdlib_module_names:
                raise ConfigurationError(
                    f"In a bundle {location.source} would hide Python's own module {top!r}: rename it."
                )
            for file in _modules(location):
                yield file.relative_to(location.root).as_posix(), file.read_bytes()
        proxy = location.proxy.read_text("utf-8") if location.proxy.is_file() else proxy_source(cls, location.name)
        if f"class {location.class_name}(" not in proxy:
            raise ConfigurationError(
                f"{location.proxy} is not a proxy of {location.name}: write one with 'concoord object'."
            )
        yield f"{location.proxy_module.replace('.', '/')}.py", proxy.encode()


def _modules(location: ClassLocation) -> Iterator[Path]:
    """Yield the file of a class's module, and the files under ``location.root`` that it imports, also indirectly."""
    excluded_packages = {"", _OURS, "concoord", *sys.stdlib_module_names}  # Never searched for in the user's files.
    seen: set[str] = set()
    pending = [location.module]
    while pending:
        module = pending.pop()
        if module in seen or module.partition(".")[0] in excluded_packages:
            continue
        seen.add(module)
        package = module.rpartition(".")[0]
        pending.append(package)  # Importing a module also runs its parent package.
        path = location.root.joinpath(*module.split("."))
        if (path / "__init__.py").is_file():
            package = module  # The base of its relative imports.
            file = path / "__init__.py"
        elif path.with_suffix(".py").is_file():
            file = path.with_suffix(".py")
        else:
            continue  # It is installed elsewhere, or is an imported name rather than a module.
        yield file
        with contextlib.suppress(ImportError, SyntaxError, ValueError):  # Include a broken file, but not its imports.
            pending += _imported(file, package)


def _imported(file: Path, package: str) -> Iterator[str]:
    """Yield each name that ``file`` imports. ``from a import b`` yields "a.b", since ``b`` may be a module."""
    for node in ast.walk(ast.parse(file.read_bytes(), str(file))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            yield from (f"{module}.{alias.name}" for alias in node.names)


def needed_by(*requirements: str) -> dict[str, metadata.Distribution]:
    """Return, by name, the installed distributions that ``requirements`` need transitively, for bundling."""
    needed: dict[str, metadata.Distribution] = {}
    pending = list(map(Requirement, requirements))
    while pending:
        wanted = pending.pop()
        name = canonicalize_name(wanted.name)
        distribution = next(iter(metadata.distributions(name=name)), None)
        if distribution is None or (name in needed and not wanted.extras):  # Extras may add to a known distribution.
            continue
        needed[name] = distribution
        environments = [{"extra": extra} for extra in ("", *wanted.extras)]
        pending += [
            requirement
            for requirement in map(Requirement, distribution.requires or ())
            if requirement.marker is None or any(map(requirement.marker.evaluate, environments))
        ]
    return needed


def _files_of(distribution: metadata.Distribution) -> Iterator[tuple[str, bytes]]:
    """Yield the files of a distribution that may be imported, and its licences."""
    for file in distribution.files or ():
        path = file.as_posix()
        if _LICENCE.search(path) or not (".dist-info/" in path or _LEFT_OUT.search(path)):
            yield path, Path(str(distribution.locate_file(file))).read_bytes()


def _record(files: dict[str, bytes], record_path: str) -> bytes:
    """Return a wheel's RECORD, which lists every file with its hash. ``record_path`` is the RECORD's own path."""
    lines = []
    for path, content in sorted(files.items()):
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
        lines.append(f"{path},sha256={digest},{len(content)}\n")
    return "".join([*lines, f"{record_path},,\n"]).encode()
