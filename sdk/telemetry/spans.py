"""Spans for appends, deletions, reads and handlers, named by OpenTelemetry's messaging conventions.

An event's trace is stored in its metadata, as `traceparent` and `tracestate` (W3C Trace Context).

Baggage is left out, because it is not meant to be stored permanently.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec

from allsource.storage.model.answers import AppendResult, ScavengeResult
from allsource.storage.model.errors import AllsourceError, InvalidRequest, NotFound
from allsource.storage.model.events import Event

try:
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanKind, Tracer, TracerProvider
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError as error:
    raise ImportError("traces need OpenTelemetry: pip install opentelemetry-api") from error

_propagator = TraceContextTextMapPropagator()


APPENDS = ("append", "append_many", "move_marks")
REMOVALS = (
    "truncate",
    "delete",
    "erase",
    "erase_by_label",
    "retention",
    "set_retention",
    "resume_retention",
    "scavenge",
)
READS = (
    "lookup",
    "read_stream",
    "read_partition",
    "read_tag",
    "read_mark",
    "get_mark",
    "stream_info",
    "get_stream_info",
)
APPENDS_BY_OTHERS = ("append_to_stream", "save_stream")
READS_BY_OTHERS = ("load_stream", "get_or_create_stream")
"""A repository implements these with the calls above and gets their spans. A blocking one needs them
wrapped."""
_SYSTEM = {"messaging.system": "allsource"}


class _Traced(msgspec.Struct, omit_defaults=True):
    """The metadata fields that are read."""

    traceparent: str = ""
    tracestate: str = ""


_traced_in = msgspec.json.Decoder(_Traced).decode


def trace_context() -> dict[str, str]:
    """The current trace as metadata for a new event; empty if there is none."""
    carrier: dict[str, str] = {}
    _propagator.inject(carrier)
    return carrier


def context_of(event: Event) -> Context | None:
    """The trace context in which the event was created; None if its metadata has none."""
    if b"traceparent" not in event.metadata:
        return None
    try:
        traced = _traced_in(event.metadata)
    except ValueError:  # metadata may be any bytes
        return None
    return _propagator.extract(msgspec.to_builtins(traced), Context())


def instrument[E](events: E, *, tracer_provider: TracerProvider | None = None) -> E:
    """Create a span for every append, read and deletion of this client or repository, and return it.

    Iterators and subscriptions create none; use `handling` for their events. `tracer_provider` defaults to
    the global one. Raises `InvalidRequest` for any other kind of object.
    """
    if not hasattr(events, "read_stream"):
        raise InvalidRequest(
            f"only a client or a repository can be instrumented, not a {type(events).__name__}"
        )
    tracer = trace.get_tracer("allsource", tracer_provider=tracer_provider)
    appends: tuple[str, ...] = APPENDS
    reads: tuple[str, ...] = READS
    if not inspect.iscoroutinefunction(events.read_stream):
        appends, reads = (*appends, *APPENDS_BY_OTHERS), (*reads, *READS_BY_OTHERS)
    for names, kind in ((appends, SpanKind.PRODUCER), ((*reads, *REMOVALS), SpanKind.CLIENT)):
        for name in names:
            call = getattr(events, name, None)
            if call is not None and not hasattr(call, "__wrapped__"):
                setattr(events, name, _traced(call, _Naming(tracer, name, kind)))
    return events


@contextmanager
def handling(event: Event, *, tracer_provider: TracerProvider | None = None) -> Iterator[Span]:
    """A span for handling an event, in the trace that the event recorded (`trace_context`), if any. It is
    linked to the current span."""
    outside = trace.get_current_span().get_span_context()
    context = context_of(event)
    with trace.get_tracer("allsource", tracer_provider=tracer_provider).start_as_current_span(
        f"process {event.type}",
        context=context,
        kind=SpanKind.CONSUMER,
        links=[Link(outside)] if context is not None and outside.is_valid else (),
        attributes={
            **_SYSTEM,
            "messaging.operation.type": "process",
            "messaging.operation.name": "process",
            "messaging.destination.name": event.stream,
            "messaging.message.id": str(event.uuid),
            "allsource.event.type": event.type,
            "allsource.event.version": event.version,
        },
    ) as span:
        yield span


class _Naming(NamedTuple):
    """What the spans of one call have in common."""

    tracer: Tracer
    name: str
    kind: SpanKind

    @contextmanager
    def span(self, arguments: tuple[Any, ...], options: Mapping[str, Any]) -> Iterator[Span]:
        attributes = {
            **_SYSTEM,
            "messaging.operation.type": "send" if self.kind is SpanKind.PRODUCER else "receive",
            "messaging.operation.name": self.name,
        }
        if self.name in REMOVALS:  # the conventions have no type for these operations
            del attributes["messaging.operation.type"]
        about = arguments[0] if arguments else next(iter(options.values()), None)
        if isinstance(about, tuple) and about:  # a `StreamAppend`
            about = about[0]
        if isinstance(about, str) and self.name != "erase_by_label":  # a trace must not keep a label
            attributes["messaging.destination.name"] = about
        with self.tracer.start_as_current_span(self.name, kind=self.kind, attributes=attributes) as span:
            try:
                yield span
                return
            except AllsourceError as error:
                if not (isinstance(error, NotFound) and self.name in (*READS, *READS_BY_OTHERS)):
                    span.set_attribute("error.type", error.code)
                    raise
                # That a stream does not exist is a read's result. Every command that creates one gets it.
                span.set_attribute("allsource.found", False)
                missing = error
        raise missing


def _traced(call: Callable[..., Any], naming: _Naming) -> Callable[..., Any]:
    if inspect.iscoroutinefunction(call):

        @functools.wraps(call)
        async def traced(*arguments: Any, **options: Any) -> Any:
            with naming.span(arguments, options) as span:
                return _noted(await call(*arguments, **options), span)

        return traced

    @functools.wraps(call)
    def traced_blocking(*arguments: Any, **options: Any) -> Any:
        with naming.span(arguments, options) as span:
            return _noted(call(*arguments, **options), span)

    return traced_blocking


def _noted(result: Any, span: Span) -> Any:
    if isinstance(result, AppendResult):
        events = result.last_position - result.first_position + 1 if result.streams else 0
        span.set_attribute("messaging.batch.message_count", events)
        span.set_attribute("allsource.partition", result.partition)
        span.set_attribute("allsource.duplicate", result.duplicate)
    elif isinstance(result, ScavengeResult):
        span.set_attribute("allsource.expired_events", result.expired_events)
        span.set_attribute("allsource.removed_bytes", result.removed_bytes)
    return result
