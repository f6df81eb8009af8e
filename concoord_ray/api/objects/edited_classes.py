"""Make the handle of ``get_if_exists`` refuse calls while its object runs another version of the class.

That includes the classes of the values that a user's object was given. A built-in container only stores its values.

Getting the handle must succeed, since a worker's next line is the ``upgrade`` that deploys its class.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from concoord_ray.api.class_checks.library_classes import class_to_send
from concoord_ray.api.names import or_default
from concoord_ray.api.objects.class_description import encode_for_ensemble
from concoord_ray.api.objects.versions import edited_stored_classes, has_had_class, lookup_fingerprints
from concoord_ray.on_ray.caller.expected_class import EXPECTED_CLASS, Expectation
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.protocol.commands import OTHER_LIMIT, Create, MethodFlag, ObjectInfo, any_has, with_queueing
from concoord_ray.protocol.deployments import HAS_STORED_CLASSES
from concoord_ray.runtime.class_members import is_builtin

_ORDER = int(MethodFlag.IN_ORDER | MethodFlag.OUT_OF_ORDER)


def may_be_edited(info: ObjectInfo, creation: Create) -> bool:
    """Return whether the reply to a creation shows another class id, stored classes, or a limit that is missing."""
    return info.about.class_id != creation.class_id or _may_store_classes(info) or bool(_missing_limit(info, creation))


def _may_store_classes(info: ObjectInfo) -> bool:
    return HAS_STORED_CLASSES in info.given or info.is_family  # The reply does not cover a family's keys.


def _missing_limit(info: ObjectInfo, creation: Create) -> int:
    is_missing = OTHER_LIMIT in info.given and any_has(creation.methods, MethodFlag.SUSPENDS)
    return creation.max_concurrency if is_missing else 0


def expecting_class(handle: Handle[Any], cls: type, creation: Create) -> Handle[Any]:
    """Return a handle that calls its object only once that has had this version of ``cls``. This may block."""
    info = handle.concoord_info()
    if is_builtin(cls) or not may_be_edited(info, creation):
        return handle
    limit = _missing_limit(info, creation)
    has_class = info.about.class_id == creation.class_id or has_had_class(handle, cls)
    stored = edited_stored_classes(handle, cls) if has_class and _may_store_classes(info) else {}
    if has_class and not limit and not stored:
        return handle
    sent = class_to_send(cls, info.about.module)  # Older objects store a library's class by value.
    about = encode_for_ensemble(sent).about
    if not has_class:
        difference = f"another version of its class{_at(info.about.place)} than this program's{_at(about.place)}"
    elif stored:
        difference = f"another version of {' and '.join(stored).replace(':', '.')} than this program's"
    else:
        difference = f"another max_concurrency than {limit}"
    ensemble_name = handle.concoord_ensemble_name()
    # Without this keyword, the advice would reach an object of the same name in the default ensemble.
    keyword = "" if ensemble_name == or_default() else f", ensemble={ensemble_name!r}"
    refusal = (
        f"The {info.class_name} called {info.name!r} has {difference}, so the call was not sent. To deploy this "
        f"program's class and keep the state, call concoord.upgrade({info.name!r}, {cls.__name__}{keyword}). To use "
        f"the object as it is, write concoord.get({info.name!r}{keyword})."
    )
    expected = Expectation(refusal, lookup_fingerprints(sent), limit, has_class, stored)
    # The handle makes calls only after the upgrade, so it has the methods that the object will have then.
    methods = with_queueing(creation.methods, creation.max_concurrency)
    if not creation.max_concurrency and any_has(info.methods, MethodFlag.LIMITED):  # The object keeps its limit.
        order = next(iter(info.methods.values())) & _ORDER
        methods = {name: flags & ~_ORDER | order for name, flags in with_queueing(methods, 1).items()}
    declared = replace(info.about, waits=about.waits, in_caller=about.in_caller, stores=about.stores)
    info = replace(info, methods=methods, about=declared, given={**info.given, EXPECTED_CLASS: expected.encode()})
    return Handle(ensemble_name, handle.concoord_reference()[0], info)


def _at(place: str) -> str:
    return f" ({place})" if place else ""
