"""Which trace an event belongs to: `traceparent` and `tracestate` (W3C Trace Context) in its metadata.

Baggage is not stored: an event is kept for ever, and what services tell each other is not meant for that.
"""

from __future__ import annotations

import msgspec

from allsource.storage.model.events import Event

try:
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError as error:
    raise ImportError("traces need OpenTelemetry: pip install 'allsource[otel]'") from error

_propagator = TraceContextTextMapPropagator()


class _Traced(msgspec.Struct, omit_defaults=True):
    """All that is read of the metadata."""

    traceparent: str = ""
    tracestate: str = ""


_traced_in = msgspec.json.Decoder(_Traced).decode


def trace_context() -> dict[str, str]:
    """The present trace, for the metadata of a new event; empty without one."""
    carrier: dict[str, str] = {}
    _propagator.inject(carrier)
    return carrier


def context_of(event: Event) -> Context | None:
    """The context in which the event was made; None if its metadata does not say."""
    if b"traceparent" not in event.metadata:
        return None
    try:
        found = _traced_in(event.metadata)
    except ValueError:  # metadata may be any bytes
        return None
    return _propagator.extract(msgspec.to_builtins(found), Context())
