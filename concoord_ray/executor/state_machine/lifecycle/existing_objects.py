"""Decide whether the object that ``get_if_exists`` has found has the settings and the Ray namespace that it asks for.

A *family* has one object per key. ``digests.object_settings`` says what counts as a setting.
"""

from __future__ import annotations

from msgspec.structs import replace

from concoord_ray.errors import ObjectExists
from concoord_ray.executor.creation.constructor_arguments import is_hashed, texts_differ
from concoord_ray.executor.creation.object_settings import BUILTIN_SETTINGS, IGNORED_LIMIT
from concoord_ray.executor.state_machine.core.replies import Answer, refuse
from concoord_ray.executor.state_machine.tables.answers import value
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.commands import OTHER_LIMIT, Create, MethodFlag, any_has
from concoord_ray.protocol.deployments import HAS_STORED_CLASSES
from concoord_ray.protocol.family_keys import IDLE_TTL


def answer_if_as_described(record: Record, command: Create) -> Answer:
    """Return an existing object of the right class, or refuse if it differs from what the command describes."""
    if (error := _other_namespace_error(record, command)) is not None:
        return refuse(error)
    info = record.info
    live = _live_settings(record)
    # A setting whose value is unknown is neither accepted nor refused. The caller warns if its text differs.
    requested = {name: text for name, text in command.settings.items() if name in live}
    for name, text in list(requested.items()):
        if texts_differ(live[name], text) and not _has_had(record, name, text):
            if not _has_unknown_past(record, name, live[name]):
                return refuse(_other_setting_error(record, name, live[name], text))
            del requested[name]  # The caller warns of it.
    record.record_requested_settings(requested)
    given = {**info.given, **{name: text for name, text in requested.items() if name != OTHER_LIMIT}}
    limit = command.max_concurrency  # 0 means that the caller has set no limit.
    if limit not in (0, record.max_concurrency) and not _has_had(record, OTHER_LIMIT, str(limit)):
        # The existing limit stays, so report it. A caller without fingerprints knows only ``OTHER_LIMIT``.
        is_excused = command.fingerprints and OTHER_LIMIT in live and _has_unknown_past(record, OTHER_LIMIT, "")
        given[IGNORED_LIMIT if is_excused else OTHER_LIMIT] = str(record.max_concurrency)
    if command.fingerprints and len(record.group.codes) > 1:
        given[HAS_STORED_CLASSES] = ""
    return value(info if given == info.given else replace(info, given=given))


def _other_namespace_error(record: Record, command: Create) -> ObjectExists | None:
    theirs, ours = ((creator or Creator()).namespace for creator in (record.creator, command.creator))
    if theirs == ours or not (theirs and ours):
        return None
    return ObjectExists(
        f"{command.name!r} belongs to the Ray namespace {theirs!r}, and this job is in {ours!r}. All namespaces share "
        f"the names of replicated objects. To get a separate object, pass namespace={ours!r}. To share this one, write "
        f"concoord.get({command.name!r})."
    )


def _live_settings(record: Record) -> dict[str, str]:
    """Return the texts of the settings that an object is known to have now."""
    info = record.info
    live = {IDLE_TTL: info.given.get(IDLE_TTL, "None")}
    if any_has(info.methods, MethodFlag.SUSPENDS):  # Otherwise a limit has no effect.
        live[OTHER_LIMIT] = str(record.max_concurrency)
    if record.code.is_builtin and record.is_usable:
        texts = info.given | record.changeable_settings()
        live |= {name: text for name, text in texts.items() if not is_hashed(text)}
    return live


def _has_had(record: Record, name: str, text: str) -> bool:
    created_with = record.info.given.get(name)
    is_original = created_with is not None and not texts_differ(created_with, text)
    return is_original or text in record.settings_history.values_of(name)


def _has_unknown_past(record: Record, name: str, live: str) -> bool:
    """Return whether a setting may have had values that an earlier release has not recorded."""
    history = record.settings_history
    if record.has_complete_settings_history or name == IDLE_TTL:
        return False
    if name == OTHER_LIMIT:  # Only an upgrade changes it.
        return bool(record.past_classes)
    if record.info.is_family:  # ``configure`` has not kept the arguments that it replaced.
        return True
    return any(texts_differ(record.info.given.get(name, ""), text) for text in (live, *history.values_of(name)))


def _other_setting_error(record: Record, name: str, live: str, requested: str) -> ObjectExists:
    info = record.info
    handle = f"concoord.get({info.name!r})"
    keyword = name.removeprefix("option ")
    method = BUILTIN_SETTINGS.get(info.class_name, {}).get(name)
    if name == OTHER_LIMIT:
        live = "None" if live == "0" else live
        advice = f"To change it, call concoord.upgrade({info.name!r}, {info.class_name}.options({keyword}={requested}))"
    elif info.is_family and name != IDLE_TTL:
        advice = f"To change it for the next keys, call {handle}.configure(...) with all arguments"
    elif method:
        arguments = f"rate, burst={requested}" if name == "burst" else f"{name}={requested}"
        advice = f"To change it, call {handle}.{method}({arguments})"
    else:
        advice = f"That cannot be changed. Use another name, or first call concoord.delete({info.name!r})"
    return ObjectExists(
        f"The {info.class_name} called {info.name!r} exists with {keyword}={live}, and not {requested}. {advice}. To "
        f"use it as it is, write {handle}."
    )
