"""Decide what an upgrade does, from the code that it brings and the code that its object has had.

Each **part** of the code (``protocol.deployments``) is *current*, *earlier* (an upgrade has replaced it), or *new*. New
code is applied. Earlier code may come from a revert or from a restarted old worker, which only a **release** tells
apart. ``migrate`` never runs for unchanged code, and is never skipped silently unless the object does not need it.

A *variant* has the current source, but values that another process has computed, such as its host name. It is never
refused and never migrated. Any upgrade deploys it, except one that repeats the object's release.

A family's own record decides for all its keys. Nothing here changes any state.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

from msgspec.structs import asdict, replace

from concoord_ray.errors import UpgradeRefused
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.tables.upgrade_history import UpgradeHistory
from concoord_ray.executor.state_machine.upgrades.version_rules import DecidedUpgrade, is_known, is_recompiled
from concoord_ray.protocol.commands import Upgrade, named
from concoord_ray.protocol.deployments import ID_BYTES, OWN_CLASS, CodePart, Deployment, Fingerprints, is_lower_release
from concoord_ray.runtime.packages.file_hashes import PACKAGE_HASH


class _Age(enum.Enum):
    CURRENT = enum.auto()
    VARIANT = enum.auto()
    EARLIER = enum.auto()
    NEW = enum.auto()


def decide(record: Record, command: Upgrade) -> Upgrade:
    """Return a command with its decisions, or raise UpgradeRefused. One without a ``deployment`` stays as it is."""
    return command if command.deployment is None else _UpgradeDecision(record, command, command.deployment).make()


class _UpgradeDecision:
    """Compares one upgrade with one object."""

    def __init__(self, record: Record, command: Upgrade, deployment: Deployment) -> None:
        self._record = record
        self._command = command
        self._deployment = deployment
        self._history = record.history
        self._current = record.current_fingerprints()
        self._past = set(record.past_fingerprints())
        self._ages = {part.name: self._age_of(part) for part in deployment.parts}
        release, latest = command.release, self._history.release
        self._is_lower = bool(release and latest) and is_lower_release(release, latest)
        self._is_higher = bool(release) and (not latest or is_lower_release(latest, release))
        self._edited = [part for part in deployment.parts if self._ages[part.name] in (_Age.EARLIER, _Age.NEW)]
        #: The parts that the upgrade replaces.
        self._changed = self._edited
        if self._edited or self._is_higher or not release or command.force:
            self._changed = [part for part in deployment.parts if self._ages[part.name] is not _Age.CURRENT]

    def make(self) -> DecidedUpgrade:
        """Return the decided command, or raise UpgradeRefused."""
        record, command = self._record, self._command
        if command.force:
            is_new_version = not is_known(record, command)  # Unless it is a retry.
            return self._decided(is_new_version=is_new_version, runs_migrate=is_new_version and bool(command.migrate))
        if self._is_from_old_worker():
            return DecidedUpgrade(**asdict(command), is_outdated=True)
        runs_migrate = self._is_migration_due()
        return self._decided(is_new_version=bool(self._changed) or runs_migrate, runs_migrate=runs_migrate)

    def _age_of(self, part: CodePart) -> _Age:
        was_sent = not self._past.isdisjoint(part.fingerprints)
        if part.name == OWN_CLASS and is_recompiled(self._record, self._command):
            return _Age.CURRENT
        if part.name in self._current:
            is_current = _match(self._current[part.name], part.fingerprints)
        else:  # Only the caller could compare it. The first ``classes=`` that names a class is an upgrade in any case.
            is_current = not part.replaces and (was_sent or part.name not in self._command.class_names)
        if is_current:
            return _Age.CURRENT
        if _match(self._current.get(part.name, ()), part.source):
            return _Age.VARIANT
        return _Age.EARLIER if was_sent or _match(self._past, part.source) else _Age.NEW

    def _is_from_old_worker(self) -> bool:
        """Return whether the command must do nothing. Raise UpgradeRefused if its code and release are ambiguous."""
        if self._is_lower or self._is_higher:
            return self._is_lower
        earlier = [part for part in self._edited if self._ages[part.name] is _Age.EARLIER]
        is_return = bool(earlier) and self._ages[OWN_CLASS] is not _Age.NEW
        if not self._command.release:
            if is_return:
                raise UpgradeRefused(
                    f"{named(self._record.info)} has had this version of {self._names(earlier)} before, and has a "
                    f"later one now. Nothing has changed. This may be a revert, or an old worker that has restarted. "
                    f"To tell them apart, give each deploy a higher release= (--release), such as its build number. "
                    f"Or go back once with force=True (--force), which runs migrate again, on the present data."
                )
            return False
        if is_return and self._history.release_version != self._record.info.version:
            return True  # An upgrade without a release, such as a manual rollback, has replaced this release.
        if not all(code.is_runnable for code in self._record.group.codes):
            return False  # Under another version of Python, the same source may have other fingerprints.
        # A stored class that has arrived since the release was deployed may still have to be replaced.
        if conflicting := [part for part in self._edited if part.name in self._current]:
            raise UpgradeRefused(
                f"{named(self._record.info)} has release {self._history.release} already, with another version of "
                f"{self._names(conflicting)}. Nothing has changed. Give edited code a higher release= (--release). If "
                f"the source is the same, its methods use a global whose value differs between processes."
            )
        return False

    def _names(self, parts: Iterable[CodePart]) -> str:
        return " and ".join(part.name.replace(":", ".") or self._command.class_name for part in parts)

    def _is_migration_due(self) -> bool:
        """Return whether ``migrate`` runs. Raise UpgradeRefused if it is new, and comes with unchanged code."""
        record, command = self._record, self._command
        if not command.migrate:
            return False
        migrate = self._deployment.migrate
        ran = [item[ID_BYTES:] for item in record.migrations or ()]
        ages = {self._ages.get(name) for name in (OWN_CLASS, *command.class_names)}
        if _Age.NEW in ages:
            return True
        if _Age.EARLIER in ages:  # After a revert, the data may still be as this function has left them.
            return not _match(self._history.last_migrate or ran[-1:], migrate)
        if _match(ran, migrate):
            return False
        if self._edited or self._has_other_package():
            return True
        if is_recompiled(record, command):
            raise UpgradeRefused(
                f"{named(record.info)} has this class already, from another version of Python, and is not known to "
                f"have had this migrate function. Nothing has changed. If the data need it, upgrade once with "
                f"force=True (--force), which runs it. Otherwise upgrade once without migrate."
            )
        if ran and not self._history.last_migrate:  # Only their versions are recorded, and no fingerprints.
            raise UpgradeRefused(
                f"{named(record.info)} has this version of its class already, and has had a migrate function that may "
                f"be this one, with other docstrings or libraries. Nothing has changed. If it is, remove migrate, or "
                f"the data would be converted twice. Only if it is new, run it once with force=True (--force)."
            )
        if record.migrations is None and self._deployment.may_hide_edit:
            raise UpgradeRefused(
                f"{named(record.info)} has this class already, except perhaps for code that its Ray tasks import. "
                f"Nothing has changed. If its data need this migrate function, upgrade once with force=True "
                f"(--force), which runs it. Otherwise remove migrate."
            )
        if record.migrations is None:  # The object was created with this class, so it has no older data.
            return False
        raise UpgradeRefused(
            f"This migrate function has never run on {named(record.info)}, which has this version of its class "
            f"already. Nothing has changed. If the data need it, upgrade once with force=True (--force), which runs "
            f"it. Otherwise remove migrate."
        )

    def _has_other_package(self) -> bool:
        """Return whether a library's class is of another release of its package than at the object's last upgrade."""
        old, new = self._record.info.about, self._command.about
        hashes = [about.place.partition(PACKAGE_HASH)[2] for about in (old, new)]
        return all(hashes) and (hashes[0], old.source) != (hashes[1], new.source)

    def _decided(self, *, is_new_version: bool, runs_migrate: bool) -> DecidedUpgrade:
        record, command = self._record, self._command
        version = record.info.version + is_new_version
        # A stored class that is current is not loaded, since that would unpickle the values that are kept as bytes.
        stored = {part.fingerprints[0]: part.cls for part in self._changed if part.cls}
        return DecidedUpgrade(
            **asdict(replace(command, spares=command.spares | stored)),
            old_version=record.info.version,
            new_version=version,
            # An unchanged class may have to be sent by value from now on, instead of being imported.
            replaces_code=is_new_version or command.about.module != record.info.about.module,
            runs_migrate=runs_migrate,
            reloads=any(part.is_variable for part in self._changed),
            history=self._history_after(version, runs_migrate=runs_migrate),
            migrations=self._migrations_after(),
        )

    def _history_after(self, version: int, *, runs_migrate: bool) -> UpgradeHistory:
        history = self._history
        is_new_version = version != self._record.info.version
        # A part that this release does not mention can no longer be taken for current.
        current = {} if is_new_version or self._is_higher else dict(history.current)
        for part in self._deployment.parts:
            recorded = self._current.get(part.name, ())
            if self._ages[part.name] is _Age.VARIANT and part not in self._changed:
                current[part.name] = recorded
            else:
                kept = recorded if _match(recorded, part.fingerprints) else ()
                current[part.name] = _union(kept, part.fingerprints, part.source)
        replaced = [_union(self._current.get(part.name, ()), part.replaces) for part in self._changed]
        sources = {each for part in self._changed for each in part.source}  # That of a variant stays current.
        past = _union(history.past, (each for each in _union(*replaced) if each not in sources))
        spares = self._spares_after(is_new_version=is_new_version)
        history = replace(history, current=current, past=past, spares=spares)
        if self._command.release:
            history = replace(history, release=self._command.release, release_version=version)
        if self._command.migrate and (runs_migrate or not history.last_migrate):
            history = replace(history, last_migrate=self._deployment.migrate)
        return history

    def _spares_after(self, *, is_new_version: bool) -> dict[str, bytes]:
        """Return the spares of all workers of this release, which may have imported different modules."""
        is_runnable = all(code.is_runnable for code in self._record.group.codes)
        is_repeat = self._command.release and not self._is_higher and not is_new_version and is_runnable
        return (self._history.spares if is_repeat else {}) | self._deployment.spares

    def _migrations_after(self) -> tuple[bytes, ...] | None:
        """Return ``Record.migrations``. A function that the object does not need counts as having run."""
        record, command = self._record, self._command
        if record.migrations is None and command.force and not self._edited:
            return None  # A forced repeat reveals nothing about the function that its workers pass.
        ran = [item[ID_BYTES:] for item in record.migrations or ()]
        if is_recompiled(record, command) and not _match(ran, self._deployment.migrate):
            return None  # Under another version of Python, the functions that have run may not be recognized.
        added = (command.about.class_id + each for each in self._deployment.migrate if each not in ran)
        return _union(record.migrations or (), added)


def _match(first: Iterable[bytes], second: Fingerprints) -> bool:
    return any(fingerprint in second for fingerprint in first)


def _union(*groups: Iterable[bytes]) -> Fingerprints:
    return tuple(dict.fromkeys(fingerprint for group in groups for fingerprint in group))
