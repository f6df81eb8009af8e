"""Record OpenTelemetry spans in memory."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import NamedTuple

from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


class Trace(NamedTuple):
    exporter: InMemorySpanExporter
    parent: trace.Span

    def children(self) -> list[ReadableSpan]:
        """Return the children that have ended, in the order in which they began."""
        found = (span for span in self.exporter.get_finished_spans() if span.parent == self.parent.get_span_context())
        return sorted(found, key=lambda span: span.start_time or 0)


@functools.cache
def exporter() -> InMemorySpanExporter:
    """Return the exporter of this process, which can set its provider only once."""
    provider, made = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(made))
    trace.set_tracer_provider(provider)
    return made


@contextlib.contextmanager
def recording() -> Iterator[Trace]:
    """Run a block in a span called "request"."""
    exporter().clear()
    with trace.get_tracer(__name__).start_as_current_span("request") as parent:
        yield Trace(exporter(), parent)
