"""Carry the results of ``functools`` caches over an upgrade, and find those that it would drop.

A cached result is state: it may be a generated key. It is stored under a hash of its function's bytecode, either in the
code, for all objects, or in ``Record.caches`` (``function_caches``). An edited function starts without results.
"""

from __future__ import annotations

from types import FunctionType
from typing import Any

from concoord_ray.runtime.pickling.class_versions.code_fingerprints import have_same_code
from concoord_ray.runtime.pickling.function_caches import CommandCache
from concoord_ray.runtime.pickling.groups.class_replacement import Rebuild
from concoord_ray.runtime.pickling.groups.group_data import Loaded
from concoord_ray.runtime.pickling.user_code.code_parts import NO_PART, full_digest
from concoord_ray.runtime.pickling.user_code.user_code import Code


def carry_cached_results(rebuild: Rebuild, loaded: Loaded, old: Code, new: Code, *, is_unchanged: bool) -> list[str]:
    """Give the unedited functions of ``new`` their results. Return the names of the functions whose results are lost.

    A function that was removed or renamed loses its results on purpose. ``is_unchanged`` says that the whole class is
    unedited, which is all that can be known if ``old`` is for another version of Python.
    """
    new_caches = _caches_of(rebuild, new)
    old_caches = _caches_of(rebuild, old) if old.cls is not None else {}
    lost = []
    for variable in rebuild.filled_caches(old.id):
        name = variable.partition("/")[0]
        results = rebuild.old_value(old.id, variable)
        if name not in new_caches or not results:
            continue
        cache = new_caches[name]
        # If other objects use the new code already, they may rely on its results.
        is_same = is_unchanged or _is_same(old_caches.get(name), cache)
        if is_same and results is not NO_PART and new.users == 1 and not cache.entries:
            cache.entries = results
        if results is NO_PART or not _has_results(cache, results):
            lost.append(name)

    names = {cache.version: name for name, cache in old_caches.items()}
    for results_of in loaded.caches.values():
        for version in [version for version in results_of if type(version) is bytes and results_of[version]]:
            if old.cls is None and all(cache.version != version for cache in new_caches.values()):
                lost.append("a method")  # Only the old code could tell which.
            elif (name := names.get(version, "")) in new_caches and new_caches[name].version != version:
                if not _is_same(old_caches[name], new_caches[name]):
                    lost.append(name)
                elif results_of.get((version, "clears"), 0) == old_caches[name].clears:
                    results_of[new_caches[name].version] = results_of.pop(version)
                    results_of[new_caches[name].version, "clears"] = new_caches[name].clears
    return list(dict.fromkeys(lost))


def _caches_of(rebuild: Rebuild, code: Code) -> dict[str, CommandCache]:
    return {variable.partition("/")[0]: cache for variable, (cache, _) in rebuild.parts(code).caches.items()}


def _is_same(old: CommandCache | None, new: CommandCache) -> bool:
    """Return whether two caches wrap the same function, as the user wrote it."""
    if old is None or type(old.__wrapped__) is not FunctionType:
        return False
    return have_same_code(old.__wrapped__, new.__wrapped__)


def _has_results(cache: CommandCache, results: dict[Any, Any]) -> bool:
    entries = cache.entries
    return all(key in entries and full_digest(entries[key]) == full_digest(result) for key, result in results.items())
