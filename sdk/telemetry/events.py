"""Stores an event's trace in its metadata, as `traceparent` and `tracestate` (W3C Trace Context).

Baggage is left out, because it is not meant to be stored permanently.
"""

from __future__ import annotations

import msgspec

from allsource.storage.model.events import Event

try:
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError as error:
    raise ImportError("traces need OpenTelemetry: pip install opentelemetry-api") from error

_propagator = TraceContextTextMapPropagator()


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
        found = _traced_in(event.metadata)
    except ValueError:  # metadata may be any bytes
        return None
    return _propagator.extract(msgspec.to_builtins(found), Context())
