"""The object list and the object detail view of ``concoord web``.

The list is paginated, and only the objects on the current page are measured. Every read is short, so other calls
continue in between. Queries are serialized by a lock, so many viewers cost the ensemble no more than one busy viewer.
"""

from __future__ import annotations

import dataclasses
import threading
from itertools import islice
from typing import Any

import msgspec

from concoord_ray.api.objects.lookup import reader_of
from concoord_ray.cli.inspect import report_as_text, report_on
from concoord_ray.client.pagination import list_all
from concoord_ray.errors import NoSuchObject
from concoord_ray.protocol.commands import DescribeObject, ListFigures, ListObjects
from concoord_ray.protocol.monitoring import decode_overview
from concoord_ray.protocol.reports import MAX_MEASURED_BYTES, ListedObject, ObjectReport, decode_report

PAGE_ROWS = 20
_HIDDEN = "hidden"


class ObjectBrowser:
    """Serves the web page's queries about the objects of one ensemble."""

    def __init__(self, name: str, limit: int) -> None:
        """``limit`` is as for ``concoord inspect``."""
        self._name = name
        self._limit = limit
        self._read = reader_of(name)
        self._lock = threading.Lock()

    def page(self, wanted: str, after: int) -> dict[str, Any]:
        """Return the page of objects after id ``after`` whose name or class contains ``wanted``, ignoring case."""
        with self._lock:
            # ``folds_keys`` shows a family (one object per key) as one row, plus any keys that match ``wanted``.
            command = ListObjects(unnamed=True, after=after, details=True, containing=wanted, folds_keys=True)
            rows = list_all(self._read, command)
            objects = (msgspec.convert(row, ListedObject) for _, row in rows)
            found = list(islice(objects, PAGE_ROWS + 1))  # One extra shows whether there is a next page.
            shown = found[:PAGE_ROWS]
            return {
                "rows": [row for each in shown if (row := self._row_of(each)) is not None],
                "next": shown[-1].object_id if len(found) > PAGE_ROWS else None,  # The next page's ``after``.
            }

    def overview(self) -> Any:
        """Return the figures and charts of the named objects."""
        return msgspec.to_builtins(decode_overview(self._read(ListFigures())))

    def text_of(self, object_id: int, *, with_values: bool) -> str:
        """Return what ``concoord inspect`` prints for an object. Raises NoSuchObject."""
        with self._lock:
            report = report_on(object_id, self._name, self._limit)
        return report_as_text(report if with_values else _without_values(report))

    def _row_of(self, listed: ListedObject) -> dict[str, Any] | None:
        """Return an object's row with its size, or None if the object was deleted since it was listed."""
        try:
            report = decode_report(self._read(DescribeObject("", 1, listed.object_id, only_size=True)))
        except NoSuchObject:
            return None
        # No size means too large to measure, unless pickling failed (``fault``) or the object is out of service.
        is_too_large = report.size_bytes is None and not report.fault and report.text != "<quarantined>"
        return {
            "object_id": listed.object_id,
            "name": listed.name,
            "class_name": listed.class_name,
            "is_family": report.info.is_family,
            "figures": report.figures,
            "size_bytes": report.size_bytes,
            "least_bytes": MAX_MEASURED_BYTES if is_too_large else None,  # A lower bound for the unmeasured size.
        }


def _without_values(report: ObjectReport) -> ObjectReport:
    """Return a report with all text redacted that could reveal the object's state, including exception messages."""
    failure = report.timer_failure
    return dataclasses.replace(
        report,
        text="",
        state=(),
        n_state=0,
        fault=report.fault and _HIDDEN,
        timer_failure=failure and dataclasses.replace(failure, traceback=_HIDDEN),
    )
