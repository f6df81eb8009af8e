"""Releases, and what each has added to the commands of callers.

Callers and ensembles of neighbouring releases work together, so what callers send, receive and unpickle only grows. A
new field goes at the end of its record, and has a default that means what the last release did. An older ensemble
drops the fields that it does not know, and would so do something else than it was asked. Therefore every addition is
listed in ``ADDITIONS``, and a caller holds back a command that needs a later release than the ensemble's.
"""

from __future__ import annotations

from typing import NamedTuple

#: The release of this package.
RELEASE = "0.4.0.dev0"


class Addition(NamedTuple):
    """Something that callers can send only since a release."""

    release: str
    #: The feature, as an error names it to users. Empty if an older ensemble may drop the field without harm.
    feature: str


#: A key is a command (``"Flush"``), a field of a command or of a record in it (``"Delete.is_trial"``), a method of a
#: shipped class (``"Map.watch"``), or a keyword of such a method (``"Map.set(ttl)"``). A field or keyword counts only
#: if it has another value than its default.
ADDITIONS: dict[str, Addition] = {
    "Create.creator": Addition("0.4.0", ""),
    "DescribeObject.object_id": Addition("0.4.0", "Inspecting an object by its id"),
    "ListObjects.details": Addition("0.4.0", "'concoord ls --all'"),
}
