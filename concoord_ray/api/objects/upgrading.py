"""The client side of ``upgrade``, which replaces an object's class and runs a ``migrate`` function on its state.

A *family* has one object per key. If it spans several ensembles, each ensemble's *shard* is upgraded separately.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from types import FunctionType
from typing import Any, Literal, NamedTuple, overload

from msgspec.structs import replace

from concoord_ray.api.class_checks.library_classes import (
    LIBRARY,
    class_to_send,
    empty_subclass,
    is_library_class,
    package_hash,
    with_package_hash,
)
from concoord_ray.api.ensembles.ensemble import advising_take_over
from concoord_ray.api.objects.class_description import encode_for_ensemble, is_lenient
from concoord_ray.api.objects.class_warnings import EditedClassWarning, warn_caller
from concoord_ray.api.objects.creation import ClassWithOptions, find_options
from concoord_ray.api.objects.decorator import check_class
from concoord_ray.api.objects.deploying import checked_release, prepare_for, refuse_if_skipped
from concoord_ray.api.objects.lookup import handle_of
from concoord_ray.api.objects.script_classes import OF_SCRIPT
from concoord_ray.api.outgoing_calls import moving_calls
from concoord_ray.client.call_sites import current_site
from concoord_ray.client.client_thread import Client
from concoord_ray.errors import (
    ConcoordError,
    ConfigurationError,
    NotDeterministic,
    OutcomeUnknown,
    Overloaded,
    Quarantined,
    QuorumLost,
    SessionExpired,
    UpgradeRefused,
)
from concoord_ray.interpreter.time_zones import local_zone
from concoord_ray.on_ray.caller.actor_compatibility import concurrency_limit, with_call_order
from concoord_ray.on_ray.caller.handle import Handle, SpreadHandle
from concoord_ray.protocol.commands import EndWait, Lookup, MethodFlag, ObjectInfo, Upgrade, any_has, named
from concoord_ray.protocol.lineage import lineage_of
from concoord_ray.protocol.reports import UpgradeReport, decode_upgrade_report
from concoord_ray.runtime.constructor_attributes import constructed_attributes
from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.packages.installed import package_of
from concoord_ray.runtime.packages.pinned import pin
from concoord_ray.runtime.pickling.interface.classes import OtherPython, goes_by_value, migrate_fingerprints
from concoord_ray.runtime.pickling.interface.values import encode
from concoord_ray.runtime.typed import Family, Typed

logger = logging.getLogger(__name__)

_RESTART_ADVICE = (
    "%r no longer imports its class from the installed package. Call concoord.restart(%r) once now. Until then, a "
    "replica that fails replays the calls from before this upgrade with whichever version of the package is installed."
)

_Target = str | int | Handle[Any] | Typed | Family[Any]
_Migrate = Callable[[Any], object] | None
#: Completes a command for one object or shard.
_Prepare = Callable[[Handle[Any], Upgrade], Upgrade]


@overload
def upgrade(
    name_or_handle: _Target,
    cls: Any,
    migrate: _Migrate = None,
    *,
    release: int | str | None = None,
    classes: Iterable[type] = (),
    force: bool = False,
    check: bool = True,
    dry_run: Literal[False] = False,
    ensemble: str | None = None,
    local_time_zone: bool = False,
) -> Handle[Any]: ...
@overload
def upgrade(
    name_or_handle: _Target,
    cls: Any,
    migrate: _Migrate = None,
    *,
    release: int | str | None = None,
    classes: Iterable[type] = (),
    force: bool = False,
    check: bool = True,
    dry_run: Literal[True],
    ensemble: str | None = None,
    local_time_zone: bool = False,
) -> UpgradeReport: ...
def upgrade(
    name_or_handle: str | int | Handle[Any] | Typed | Family[Any],
    cls: Any,
    migrate: Callable[[Any], object] | None = None,
    *,
    release: int | str | None = None,
    classes: Iterable[type] = (),
    force: bool = False,
    check: bool = True,
    dry_run: bool = False,
    ensemble: str | None = None,
    local_time_zone: bool = False,
) -> Handle[Any] | UpgradeReport:
    """Atomically replace an object's class with a new version, and optionally migrate its state.

    The object keeps its state, identity, holders and waiters, and all existing handles reach the new code. Globals and
    class attributes take the values in the new source. A family is upgraded as a whole. [The
    manual](../docs/changing-code.md) has the details.

    If the call returns, the object runs the code that you gave, or that of a higher ``release``. That includes this
    process's versions of the classes of its stored values. The call is idempotent: unchanged code is no new version,
    and ``migrate`` does not run again for it.

    Suspended calls finish with the code that they started with, and EditedClassWarning lists them. Only a change of
    Python version cancels them. An upgrade to a new version also ends a quarantine, and replays any calls that were
    retained for the object (see ``resume``) with the new class.

    From now on, the Ray tasks that the object submits run in this Ray job, even if the class is unchanged. They stay in
    the old job, with a warning, if this job has a ``runtime_env`` that the object had earlier, or lacks the old job's
    ``working_dir`` or ``py_modules``. They never move to a guest cluster.

    Args:
        name_or_handle: The object's name, id or handle, or a family.
        cls: The new class.
        migrate: A function ``migrate(obj)`` that adapts the object's attributes in place. It must be deterministic,
            like a method. If it raises an exception, ``upgrade`` raises it too, and nothing changes. In a family, it
            runs for each key's object.
        release: Your program's build number or version, such as 41 or "2.10.0". A higher release than the object's is
            deployed, even if it reverts to earlier code. A lower release is an old worker, and does nothing.
        classes: More classes of stored values, which this process cannot find by their module and name.
        force: Whether to upgrade and migrate whatever version and release the object has, or has had. With
            the current class and no ``migrate``, this reloads the classes, as may be needed after a library update. It
            also moves the object's Ray tasks to this job in every case, and lets the replayed calls of a quarantined
            object return different results than their callers got.
        check: Whether to refuse an upgrade that would break the object.
        dry_run: Whether to only migrate and check a copy. A dry run changes nothing, and raises whatever the upgrade
            would raise.
        ensemble: The ensemble's name. Defaults to the ``ensemble`` option of ``cls``, or else to the default ensemble.
        local_time_zone: Whether to give the object the time zone of this process, even if its class is unchanged.
            ``migrate`` still runs in the old zone, and should convert any naive times that the object has stored.

    Returns:
        The object's handle, or with ``dry_run`` an ``UpgradeReport``.

    Raises:
        UpgradeRefused: If the upgrade would break the object, or would not deploy what you gave. For example, the
            object lacks an attribute that the new ``__init__`` assigns, a background task would keep its old code, or
            the code is an earlier version and has no higher ``release``. Nothing has changed.
        NotDeterministic: If the new class or ``migrate`` fails the determinism check.
        NoSuchObject: If there is no such object.

    Examples:
        ```python
        @concoord.replicated
        class Till:
            def __init__(self):
                self.euros = 3

            def total(self):
                return self.euros


        @concoord.replicated
        class TillWithCents:
            def __init__(self):
                self.cents = 0

            def total(self):
                return self.cents / 100


        def to_cents(till):
            till.cents = 100 * till.euros
            del till.euros


        till = Till.remote()
        concoord.upgrade(till, TillWithCents, migrate=to_cents)
        print(till.total())  # 3.0
        ```
    """
    decorated = _with_options(cls)
    classes = tuple(classes)
    _check_arguments(decorated.cls, classes, migrate)
    release_text = checked_release(release)
    handle = _find_handle(name_or_handle, decorated, ensemble)
    decorated = _with_preserved_order(_with_sent_class(decorated, handle), handle)
    command, may_call_ray = _make_command(decorated, migrate, classes)
    was_imported = handle.concoord_info().about.module == LIBRARY != command.about.module
    command = replace(command, release=release_text, force=force, skips_checks=not check, is_dry_run=dry_run)
    prepare = partial(prepare_for, cls=decorated.cls, classes=classes, migrate=migrate)
    command = replace(
        command, time_zone=local_zone() if local_time_zone else None, is_lenient=is_lenient(decorated.cls)
    )
    if dry_run:
        return _dry_run_shards(handle, command, prepare)
    with moving_calls(list(_shards_of(handle)), may_call_ray=may_call_ray, force=force) as claim:
        command = replace(command, claim=claim)
        if isinstance(handle, SpreadHandle):
            _upgrade_shards(handle, command, prepare)
        else:
            _upgrade_one(handle, prepare(handle, command))
    if was_imported and handle.concoord_info().about.module != LIBRARY:
        logger.warning(_RESTART_ADVICE, handle, handle.concoord_connection().plan.name)
    return handle


def upgrade_routinely(handle: Handle[Any], cls: Any, migrate: _Migrate) -> None:
    """Force an upgrade that is part of an object's normal operation, so the leader writes no log message for it."""
    command, may_call_ray = _make_command(_with_options(cls), migrate, ())
    with moving_calls([handle], may_call_ray=may_call_ray, force=True) as claim:
        _upgrade_one(handle, replace(command, force=True, is_routine=True, claim=claim))


def _with_options(cls: Any) -> ClassWithOptions:
    """Return the class with its decorator's options. Run the decorator's checks on an undecorated class."""
    decorated = find_options(cls)
    if decorated is None and isinstance(cls, type):
        if is_library_class(cls, caller="") and not goes_by_value(cls):
            cls = empty_subclass(cls)
        check_class(cls, "refuse", may_share=True)  # The object may have had shared variables all along.
    return decorated or ClassWithOptions(cls, {})


def _with_sent_class(decorated: ClassWithOptions, handle: Handle[Any]) -> ClassWithOptions:
    """Replace a library class's empty subclass by the library class, if the object stores that class by value."""
    cls = class_to_send(decorated.cls, handle.concoord_info().about.module)
    if cls is not decorated.cls:
        check_class(cls, "warn")  # The decorator has not read this code, and its ``determinism`` is not known here.
    return decorated._replace(cls=cls)


def _with_preserved_order(decorated: ClassWithOptions, handle: Handle[Any]) -> ClassWithOptions:
    """Preserve the object's in-order execution if it keeps its ``max_concurrency``, unless the class overrides it."""
    if concurrency_limit(*decorated) is None:
        methods = handle.concoord_info().methods
        if any_has(methods, MethodFlag.LIMITED) and any_has(methods, MethodFlag.IN_ORDER):
            return decorated._replace(options={"allow_out_of_order_execution": False, **decorated.options})
    return decorated


def _find_handle(name_or_handle: _Target, decorated: ClassWithOptions, ensemble: str | None) -> Handle[Any]:
    options = decorated.options
    handle = handle_of(name_or_handle, ensemble or options.get("ensemble"), options.get("namespace"))
    if handle.concoord_info().key_text:
        raise ConfigurationError(f"{handle!r} is one key of a family, whose keys share a class: upgrade the family.")
    return handle


def _shards_of(handle: Handle[Any]) -> Iterable[Handle[Any]]:
    return handle.concoord_shards().values() if isinstance(handle, SpreadHandle) else (handle,)


def _make_command(decorated: ClassWithOptions, migrate: _Migrate, classes: Sequence[type]) -> tuple[Upgrade, bool]:
    """Return the ``Upgrade`` command, without its ``object_id``, and whether the new class may submit Ray tasks."""
    cls = decorated.cls
    stored_classes = _encode_by_id(classes)  # The user's new classes for values stored in the object, like dataclasses.
    package_hash.cache_clear()  # The package may have been updated since this process created an object.
    new_class = encode_for_ensemble(cls)
    command = Upgrade(
        object_id=0,
        class_name=cls.__name__,
        cls=new_class.encoded,
        methods=with_call_order(cls, new_class.methods, decorated.options),  # Flags, with the options' call ordering.
        about=replace(new_class.about, place=with_package_hash(cls, new_class.about.place)),
        migrate=b"" if migrate is None else encode(migrate),
        classes=stored_classes,
        class_names=tuple(f"{stored.__module__}:{stored.__qualname__}" for stored in classes),
        site=current_site(),
        uses_asyncio=new_class.uses_asyncio,
        constructed=constructed_attributes(cls),  # What the new ``__init__`` assigns, which the object must have.
        migration_id=b"" if migrate is None else migrate_fingerprints(migrate)[0],  # Tells whether it has already run.
        max_concurrency=concurrency_limit(cls, decorated.options),
    )
    return command, new_class.may_call_ray


def _check_arguments(cls: Any, classes: tuple[Any, ...], migrate: Any) -> None:
    """Raise ConfigurationError for wrong types, and NotDeterministic if ``migrate`` would make replicas diverge."""
    are_classes = all(isinstance(given, type) for given in (cls, *classes))
    if not are_classes or (migrate is not None and not callable(migrate)):
        raise ConfigurationError("upgrade takes an object, its new class, and perhaps a function of the object.")
    if inspect.iscoroutinefunction(migrate):  # Its call would only make a coroutine.
        raise ConfigurationError("migrate cannot be async. For work that waits, let it call asyncio.create_task.")
    if isinstance(migrate, FunctionType):
        pin(migrate.__module__ or "")  # Send its package by value, since the replicas may lack it.
        # The check accepts only classes, so wrap the function in a class.
        try:
            check_class(
                type("upgrade", (), {"migrate": migrate, "__module__": migrate.__module__}), "refuse", may_share=True
            )
        except NotDeterministic as error:  # Its advice is for classes, so adapt that to a function.
            advice = "move it to a method that migrate calls, and decorate the class"
            raise NotDeterministic(str(error).replace("decorate the class", advice)) from None


def _upgrade_one(handle: Handle[Any], command: Upgrade) -> None:
    """Upgrade one object or shard, and update its handle's methods."""
    info, cancelled, report = _send_upgrade(handle, command)
    confirm_upgrade(handle.concoord_connection().client, info)  # Raises if a failover has rolled it back.
    handle.concoord_update(info)
    for text in _warnings(info, cancelled, report):
        warn_caller(text, EditedClassWarning)


def _warnings(info: ObjectInfo, cancelled: dict[str, int], report: UpgradeReport) -> Iterator[str]:
    """Yield warnings about an upgrade: cancelled tasks, and calls that still run old code."""
    if cancelled:  # Counts by location, such as "Class.method at file:line".
        locations = "; ".join(f"{count} in {location}" for location, count in cancelled.items())
        method = locations.partition(" at ")[0].rpartition(" ")[2].rpartition(".")[2]  # The first location's method.
        yield (
            f"The upgrade of {named(info)} has cancelled calls and tasks that could not go on: {locations}. Unless "
            f"migrate has started such a task again, do that in a method, or upgrade once more with force=True "
            f"(--force) and only this as migrate, with the task's arguments:\n"
            f"def migrate(self):\n"
            f"    self.task = asyncio.create_task(self.{method}())"
        )
    if report.older:
        yield f"After the upgrade of {named(info)}, these go on with older code: {'; '.join(map(str, report.older))}."


def _dry_run_shards(handle: Handle[Any], dry_run: Upgrade, prepare: _Prepare) -> UpgradeReport:
    """Implement ``upgrade(dry_run=True)``: combine all shards' reports of what it would do, and change nothing."""
    reports = [_send_upgrade(shard, prepare(shard, dry_run)).report for shard in _shards_of(handle)]
    return UpgradeReport(  # Versions may differ if an earlier upgrade reached only some shards.
        old_version=min(report.old_version for report in reports),
        new_version=max(report.new_version for report in reports),
        n_migrated=sum(report.n_migrated for report in reports),
        older=tuple(tasks for report in reports for tasks in report.older),  # Suspended tasks that keep their old code.
        n_cancelled=sum(report.n_cancelled for report in reports),
        keeps_later=any(report.keeps_later for report in reports),  # Whether it would be skipped as a downgrade.
    )


def _upgrade_shards(family: SpreadHandle, command: Upgrade, prepare: _Prepare) -> None:
    """Upgrade all shards of a family, after a dry run on each.

    A forced upgrade is not idempotent, so it gets an id with which the shards deduplicate retries. The id contains the
    version of the shard that is upgraded last, so it changes only once all shards have been upgraded.
    """
    last = ""
    if command.force:
        last = max(family.concoord_info().ensembles)  # Any shard will do, as long as every retry picks the same.
        last_shard = family.concoord_shards()[last]
        info = last_shard.concoord_look_up()
        ensemble_id, _ = last_shard.concoord_reference()
        upgrade_id = f"{lineage_of(ensemble_id)} {info.object_id} {info.version}"  # A recovery keeps the lineage.
        command = replace(command, upgrade_id=upgrade_id.encode())
    _raise_any_refusal(family, replace(command, is_dry_run=True), prepare)
    family.concoord_in_each("upgrade", lambda shard: _upgrade_one(shard, prepare(shard, command)), last)
    family.concoord_update(family.concoord_look_up())  # Refresh the family handle's methods.


def _raise_any_refusal(family: SpreadHandle, dry_run: Upgrade, prepare: _Prepare) -> None:
    """Dry-run an upgrade on every shard, so that nothing has changed if any shard refuses it."""
    for shard in _shards_of(family):
        try:
            _send_upgrade(shard, prepare(shard, dry_run))
        except UpgradeRefused:
            raise
        except ConcoordError:  # The real upgrade reports this error, and continues with the reachable shards.
            continue


class _UpgradeReply(NamedTuple):
    """The decoded reply to an upgrade."""

    info: ObjectInfo
    #: The number of cancelled tasks, by the location of their await.
    cancelled: dict[str, int]
    report: UpgradeReport


def _send_upgrade(handle: Handle[Any], command: Upgrade) -> _UpgradeReply:
    """Send an upgrade for one object or shard."""
    with advising_take_over(handle.concoord_connection()):
        answer = _send_with_spares(handle, replace(command, object_id=handle.concoord_info().object_id))
    info, cancelled, encoded = answer
    report = decode_upgrade_report(encoded)
    if command.deployment is None:
        refuse_if_skipped(info, report)
    return _UpgradeReply(info, cancelled, report)


def _send_with_spares(handle: Handle[Any], command: Upgrade) -> Any:
    """Send an upgrade with ``spares``: this process's versions of the classes of values in the object's state.

    The spares upgrade those values too, without the user naming their classes. Classes from the new class's package are
    always sent. Any other class is added, in a retry, if the replicas cannot load it because a different version of
    Python pickled it.
    """
    client = handle.concoord_connection().client
    package = package_of(command.about.module)
    stored = client.call(  # The names of the classes in the object's state, as "module:Class".
        Lookup("", command.object_id, stored_classes=True), readonly=True, about=handle.concoord_info()
    )
    if command.deployment is not None:  # It omits a script's classes that merely have the names of stored ones.
        parts = {part.name for part in command.deployment.parts}
        stored = [place for place in stored if place in parts or not place.startswith(OF_SCRIPT)]
    spares = _encode_local_versions(place for place in stored if package_of(place) == package)
    while True:
        try:
            return client.call(replace(command, spares=spares))
        except UpgradeRefused as refusal:
            raise refusal from None  # The replica's traceback would only repeat the text.
        except OtherPython as error:
            missing = _encode_local_versions([error.full_name])
            if missing.keys() <= spares.keys():  # This process has nothing new to send.
                raise
            spares.update(missing)


def _encode_by_id(classes: Iterable[type]) -> dict[bytes, bytes]:
    return {described.about.class_id: described.encoded for described in map(encode_for_ensemble, classes)}


def _encode_local_versions(full_names: Iterable[str]) -> dict[bytes, bytes]:
    """Encode the local versions of the classes named "module:Class". Skip classes that are not imported here."""
    classes = []
    for full_name in full_names:
        module, _, qualified_name = full_name.partition(":")
        cls = found_at(module, qualified_name)
        if isinstance(cls, type):
            classes.append(cls)
    return _encode_by_id(classes)


def confirm_upgrade(client: Client, info: ObjectInfo) -> None:
    """Raise Quarantined if the upgrade whose reply was ``info`` has been rolled back since.

    An upgrade is undone if it crashes on all replicas but the leader, and that leader is lost before a later slot shows
    that it executed the upgrade (Rule R22). So this function sends a no-op command to force such a slot. After that
    slot the upgrade is either safe, or known to be rolled back.
    """
    try:
        client.call(EndWait(0))  # No call has the sequence number 0, so the command is a no-op.
        version = client.call(Lookup("", info.object_id), readonly=True).version
    except (Overloaded, QuorumLost, SessionExpired) as error:
        # Callers take these errors to mean that nothing was executed, but the upgrade has run.
        raise OutcomeUnknown(f"The upgrade was executed, but it could not be confirmed: {error}") from error
    if version < info.version:
        raise Quarantined(
            f"The upgrade of {named(info)} has crashed on all replicas but the leader, which was lost just then. The "
            f"object has its old class, and may be quarantined. Fix the code, and upgrade again."
        )
