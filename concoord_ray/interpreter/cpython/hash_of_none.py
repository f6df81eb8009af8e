"""Give ``None`` the constant hash that it has since Python 3.12.

Earlier versions hash it by its address, which differs between processes. So would the order of every set that contains
``None``, directly or in a tuple or frozen dataclass. The fix overwrites the C-level ``tp_hash`` slot of its type.

A dict that already has ``None`` as a key would no longer find it. So an executor runs this module before it imports
anything else, even this package or ``site`` (``supervision.executor_process``).
"""

import ctypes
import gc
import sys

_HASH = 0xFCA86420
#: The index of ``tp_hash`` among the words of a ``PyTypeObject``.
_TP_HASH = 15


class HashedInPython:
    """The ``tp_hash`` of such a class is the C function that calls an object's ``__hash__``."""

    def __hash__(self) -> int:
        return _HASH


def tp_hash(cls: type) -> ctypes.c_void_p:
    """Return a writable view of a class's ``tp_hash`` slot, the pointer to its hash function."""
    return ctypes.c_void_p.from_address(id(cls) + _TP_HASH * ctypes.sizeof(ctypes.c_void_p))


def can_set_hashes() -> bool:
    """Return whether writing to ``tp_hash`` changes a class's hash in this Python, by probing a throwaway class."""

    class HashProbe:
        pass

    # A debug build has a longer header, and a slot there that all classes share.
    if not tp_hash(HashProbe).value == tp_hash(object).value != tp_hash(HashedInPython).value:
        return False
    _give_constant_hash(HashProbe)
    return hash(HashProbe()) == hash(HashedInPython())


def _give_constant_hash(cls: type) -> None:
    (members,) = gc.get_referents(vars(cls))
    members["__hash__"] = _HASH.__index__  # A builtin method without arguments that returns the number.
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))
    tp_hash(cls).value = tp_hash(HashedInPython).value


def make_constant() -> None:
    """Change the hash for the life of this process. Does nothing in a Python that needs no change, or is unusual."""
    if sys.version_info >= (3, 12) or not can_set_hashes():
        return
    pointer_types = vars(ctypes)["_pointer_type_cache"]  # The one dict so far with the key None.
    void_pointer = pointer_types.pop(None)
    _give_constant_hash(type(None))
    pointer_types[None] = void_pointer
