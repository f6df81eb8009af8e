"""Hash the files of an installed package, whose classes the replicas import instead of receiving them by value."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

#: The class attribute that marks the empty subclass that is replicated in place of a library's class.
LIBRARY_MARK = "__concoord_library_subclass__"
#: In the ``About.place`` of such a subclass, this text precedes the hash of its package. ``About`` cannot get a new
#: field, and a change of ``About.source`` would count as an edit.
PACKAGE_HASH = ", package hash "


def hash_folders(package: str) -> str:
    """Return a hash of the relative paths and the contents of a package's Python files. A reinstall keeps it."""
    folders = getattr(sys.modules.get(package), "__path__", ())
    return _hash_files((Path(folder), file) for folder in folders for file in Path(folder).rglob("*.py"))


def hash_installed(cls: type) -> str:
    """Return a hash of the files that a class's package, or its single module, has now. Empty for Python's own."""
    package = cls.__module__.partition(".")[0]
    module = sys.modules.get(package)
    if package in sys.stdlib_module_names:
        return ""
    if hasattr(module, "__path__"):
        return hash_folders(package)
    file = getattr(module, "__file__", None)
    return _hash_files([(Path(file).parent, Path(file))]) if file else ""


def _hash_files(files: Iterable[tuple[Path, Path]]) -> str:
    hashes = set()
    for folder, file in files:
        with suppress(OSError):  # Python cannot import an unreadable file either.
            hashes.add(sha256(bytes(file.relative_to(folder)) + file.read_bytes()).digest())
    return sha256(b"".join(sorted(hashes))).hexdigest()[:16]
