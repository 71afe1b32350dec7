"""telemetry: traces of appends, reads and handlers, for OpenTelemetry (`pip install 'allsource[otel]'`).

::

    client = instrument(client)  # a span for each call; a BlockingClient or a repository will do too
    orders = Typed(client, types, metadata=trace_context)  # each new event says of which trace it is

    async for event in subscription:
        with handling(event):  # a span in that trace
            ...

What lives here
    spans   the spans
    events  which trace an event belongs to: `traceparent` in its metadata

What may not
    Anything that a program loads which has no traces: no other room imports this one.

Trade-offs
    *An event gets its trace when it is made, not when it is appended.* An append is safe to repeat because
    the same ids come with the same content; a repetition belongs to another span, and would be refused.

    *Calls are wrapped on the object that is instrumented*, so that others pay nothing, and every part of a
    program that has this client makes spans without knowing it.
"""

from allsource.telemetry.events import trace_context
from allsource.telemetry.spans import handling, instrument

__all__ = ["handling", "instrument", "trace_context"]
