"""Exception groups, which Python 3.10 lacks."""

from __future__ import annotations

import builtins
from typing import Any

#: ``BaseExceptionGroup``, or None.
GROUP: Any = getattr(builtins, "BaseExceptionGroup", None)


def is_group(error: BaseException) -> bool:
    """Return whether an error is an exception group."""
    return GROUP is not None and issubclass(type(error), GROUP)
