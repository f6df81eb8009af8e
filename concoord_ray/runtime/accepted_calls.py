"""Validate calls of a replicated object, and build errors that suggest a fix. Used by both handles and replicas."""

from __future__ import annotations

from concoord_ray.errors import IdempotencyError, NotDeterministic
from concoord_ray.protocol.commands import Create, MethodFlag, ObjectInfo
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.given_values import shown

#: The first ``RULES_VERSION`` in which a method cannot read an ambiguous ``handle.name``.
_AMBIGUOUS_NAME_RULES = 14
#: Special methods, called for ``len(x)``, ``x[key]``, ``with x:`` and the like. Only proxies offer them.
OPERATORS = frozenset(
    f"__{name}__"
    for name in (
        *("bool", "call", "contains", "delitem", "enter", "exit", "float", "getitem"),
        *("index", "int", "iter", "len", "next", "reversed", "setitem"),
    )
)
#: The equivalent call for each method of ``ray.util.queue.Queue`` that the built-in queues do not have.
_RAY_QUEUE_EQUIVALENTS = {
    "size": "queue.qsize()",
    "put_async": "await queue.put.aio(item)",
    "get_async": "await queue.get.aio()",
    "put_nowait_batch": "queue.put_many(items, block=False)",
    "get_nowait_batch": "queue.get_many(n, block=False), which returns fewer than n items if there are no more",
}
#: The equivalent call for each method of ``dict`` that ``Map`` does not have.
_DICT_EQUIVALENTS = {
    "copy": "dict(map.items()) for a dict, or concoord.Map.remote(map.items()) for another map",
    "popitem": "map.pop(key) for one of map.keys(). To hand out items one by one, use a concoord.Queue",
}


def no_method(info: ObjectInfo, method: str) -> AttributeError:
    """Return the error for a method that an object does not have, suggesting an equivalent or a similar name."""
    since = f" in version {info.version}, to which it was upgraded" if info.version > 1 else ""
    is_queue = "qsize" in info.methods and "get_many" in info.methods  # Recognizes this package's queues.
    if is_queue and method in _RAY_QUEUE_EQUIVALENTS:
        instead = f". Write {_RAY_QUEUE_EQUIVALENTS[method]}"
    elif "replace_if_same" in info.methods and method in _DICT_EQUIVALENTS:  # Recognizes this package's ``Map``.
        instead = f". Write {_DICT_EQUIVALENTS[method]}"
    else:
        instead = _suggestion(info, method)
    # With ``name`` set, Python's traceback would append its own "Did you mean" to this message.
    return AttributeError(f"{info.class_name!r} object has no public method {shown(method)}{since}{instead}", name=None)


def check_name_is_unambiguous(info: ObjectInfo, name: str | None) -> None:
    """Raise TypeError for ``handle.name`` if the object's class has its own ``name``, which the caller may mean."""
    call = executing()
    if "name" in info.methods and (call is None or call.effects.rules_version >= _AMBIGUOUS_NAME_RULES):
        raise TypeError(
            f"handle.name could be {info.class_name}.name, or the name for concoord.get, which is {name!r}. For the "
            f"former, write concoord.proxy(handle, {info.class_name}).name in the caller."
        )


def builtin_class_of(info: ObjectInfo | Create) -> str | None:
    """Return the name of an object's built-in class, or None for a user-defined class (only those record a module)."""
    return None if info.about.module else info.class_name


def check_bool_allowed(handle: object, info: ObjectInfo, length: str) -> None:
    """Raise TypeError for ``bool(handle)`` of a ``Map`` or ``Set``, since ``while pending:`` would loop forever.

    ``length`` is the expression to suggest for getting the number of items.
    """
    if builtin_class_of(info) in ("Map", "Set"):
        raise TypeError(
            f"{handle!r} is neither true nor false. For a handle called pending, write '{length}' to ask whether it "
            f"has items, or 'pending is not None' to ask whether you have a handle."
        )


def check_constructor_arguments(info: ObjectInfo | Create, args: tuple[object, ...]) -> None:
    """Reject ``WorkQueue.remote(2)``. The constructor must accept positionals, for saved families and subclasses."""
    if args and builtin_class_of(info) == "WorkQueue":
        raise TypeError(
            f"WorkQueue takes its arguments by keyword. Write max_attempts={shown(args[0])} to limit the attempts at "
            f"an item, or maxsize={shown(args[0])} to limit the items, as in a Queue."
        )


def cannot_create(cls: type) -> str:
    """Return the advice for a method that has tried to create a replicated object."""
    return (
        f"A replicated method cannot create a replicated object. Make a family in the caller, as in children = "
        f"{cls.__name__}.options(name='children').keyed(), and pass it in: children[key] exists from its first call. "
        f"To find an object or a family that exists, write concoord.get(name)."
    )


def instead_of_blocking(awaits: str, *, is_constructor: bool, is_plain: bool) -> str:
    """Return the advice for replicated code that has called the blocking ``ray.get`` or ``ray.wait``.

    ``awaits`` is the expression to suggest instead. ``is_plain`` means that the class has neither async methods nor a
    ``max_concurrency``, so making a method async would let its calls interleave for the first time.
    """
    if is_constructor:
        return (
            "Get the value in the caller and pass it in, since a constructor cannot await. Or keep the ref in an "
            "attribute, and write 'await self.ref' in the async methods that need its value"
        )
    advice = f"Make the method async, and write {awaits}"
    if not is_plain:
        return advice
    return (
        f"{advice}. Other calls can run at an await, so to keep an actor's rule of one call at a time, also write "
        f"@concoord.replicated(max_concurrency=1)"
    )


def _suggestion(info: ObjectInfo, method: str) -> str:
    """Return a "Did you mean ...?" sentence for a misspelt method name, or "" if no method is similar."""
    if method.startswith("_"):  # Libraries routinely probe for private and special names.
        return ""
    import difflib  # noqa: PLC0415  # Importing it eagerly would slow down every process's first call.

    similar = difflib.get_close_matches(method, info.methods, n=1)
    return f". Did you mean {similar[0]!r}?" if similar else ""


def only_for_callers(info: ObjectInfo, method: str) -> NotDeterministic:
    """Return the error for the call of a class method or static method that replicas cannot execute."""
    return NotDeterministic(
        f"{method} cannot be called through a handle. Write {info.class_name}.{method}(...), which runs in your own "
        f"process.\n{info.about.help[method].doc}"
    )


def key_refusal(method: str, flags: int) -> IdempotencyError | None:
    """Return the error for an idempotency key on a method with these flags; None if the method accepts a key."""
    if flags & MethodFlag.ACQUIRES:
        reason = "it takes something for its caller, which a later caller with the same key would not hold"
    elif flags & MethodFlag.PARKS and not flags & (MethodFlag.UNDOABLE | MethodFlag.SUSPENDS):
        reason = "it may wait, and its call ends when the caller does"
    else:
        return None
    advice = "Call it without a key, and give the key to the call that follows"
    return IdempotencyError(f"{method} cannot have an idempotency key: {reason}. {advice}.")
