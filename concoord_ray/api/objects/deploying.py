"""Complete an ``Upgrade`` for one object, and make the refusals that only the caller can make."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace
from packaging.version import InvalidVersion, Version

from concoord_ray.api.class_checks.library_classes import LIBRARY
from concoord_ray.api.objects.versions import describe_deployment, read_versions
from concoord_ray.errors import ConfigurationError, OtherVersion, UpgradeRefused
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.protocol.commands import ObjectInfo, Upgrade, named
from concoord_ray.protocol.deployments import ObjectVersions, is_lower_release
from concoord_ray.protocol.reports import UpgradeReport
from concoord_ray.runtime.packages.file_hashes import hash_installed
from concoord_ray.runtime.pickling.interface.classes import goes_by_value


def checked_release(release: Any) -> str:
    """Return a ``release`` as text, or "" for None. Raises ConfigurationError if releases like it have no order."""
    if release is None:
        return ""
    with suppress(InvalidVersion, TypeError):
        if not isinstance(release, bool):
            text = str(release if isinstance(release, (str, Version)) else operator.index(release)).strip()
            Version(text)
            return text
    raise ConfigurationError(
        f'release={release!r:.60}: give a build number such as 41, or a version such as "2.10.0" in a string. Releases '
        f"must have an order, which a commit's hash lacks: 'git rev-list --count HEAD' gives a number."
    )


def prepare_for(handle: Handle[Any], command: Upgrade, *, cls: type, classes: Sequence[type], migrate: Any) -> Upgrade:
    """Return a command with the ``deployment`` for one object or shard."""
    versions = read_versions(handle, with_stored=True)
    if versions is None:
        _refuse_if_unsure(handle, command, cls)
        return command
    is_old_worker = command.release and versions.release and is_lower_release(command.release, versions.release)
    applies = command.force or not is_old_worker
    # Without releases, a later value may as well come from a newer program, whose class must then be used.
    with_spares = applies and bool(command.release)
    deployment, unclear = describe_deployment(handle, versions, cls, classes, migrate, with_spares=with_spares)
    if applies and not command.skips_checks:
        _refuse_other_package(handle, versions, command, cls)
        _refuse_unclear_classes(handle, unclear)
    return replace(command, deployment=deployment)


def _refuse_unclear_classes(handle: Handle[Any], unclear: Sequence[type]) -> None:
    """Raise UpgradeRefused for classes of this script that only resemble the stored classes of their names."""
    if names := ", ".join(sorted(cls.__qualname__ for cls in unclear)):
        raise UpgradeRefused(
            f"{named(handle.concoord_info())} stores values of {names}, which another script may have defined. This "
            f"script has other code under that name. Nothing has changed. To give all those values this script's "
            f"code, pass classes=[{names}]. To leave them as they are, rename this script's class, or pass check=False."
        )


def _refuse_other_package(handle: Handle[Any], versions: ObjectVersions, command: Upgrade, cls: type) -> None:
    """Raise UpgradeRefused if the replicas have imported other files of a library's class than are installed here."""
    # ``cls.__base__`` is the library's class. If it is sent by value after all, the upgrade includes any edit.
    if command.about.module != LIBRARY or goes_by_value(cls.__base__):
        return
    package = cls.__module__.partition(".")[0]
    if versions.imported_packages.get(package) in (None, hash_installed(cls)):
        return
    raise UpgradeRefused(
        f"The files of the installed package {package} differ from those that the replicas have imported, and an "
        f"upgrade does not send a library's class such as {cls.__qualname__}. Nothing has changed. Install the same "
        f"files on every node, call concoord.restart({handle.concoord_connection().plan.name!r}), and upgrade again. "
        f"If the class is your own, put @concoord.replicated on its definition, so that upgrades send its edits. If "
        f"the difference does not matter, pass check=False (--no-check)."
    )


# An ensemble that lacks ``Upgrade.deployment`` compares only the ids of classes.


def _refuse_if_unsure(handle: Handle[Any], command: Upgrade, cls: type) -> None:
    """Raise OtherVersion if ``migrate`` would run for a class that may differ only in a docstring, or not at all."""
    if not command.migrate or command.force:
        return
    info = handle.concoord_look_up()
    if info.about.class_id != command.about.class_id and info.methods.keys() == command.methods.keys():
        raise OtherVersion(
            f"The ensemble's release cannot tell whether the code of {cls.__name__} has changed, so migrate might "
            f"convert its data a second time. Nothing has changed. To update the ensemble, call "
            f"concoord.restart({handle.concoord_connection().plan.name!r})."
        )


def refuse_if_skipped(info: ObjectInfo, report: UpgradeReport) -> None:
    """Raise UpgradeRefused if the ensemble has skipped an upgrade to earlier code, or a ``migrate`` that never ran."""
    if report.keeps_later:
        raise UpgradeRefused(
            f"{named(info)} has had this code before, and keeps its later version. To go back, pass force=True "
            f"(--force). To deploy with release=, first update the ensemble with concoord.restart."
        )
    if report.skips_migrate:
        raise UpgradeRefused(
            f"This migrate function was skipped, since {named(info)} has this version of its class already. If the "
            f"data need it, upgrade once with force=True (--force). Otherwise remove migrate."
        )
