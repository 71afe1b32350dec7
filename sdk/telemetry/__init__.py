"""OpenTelemetry traces of appends, reads and handlers. Requires the `otel` extra.

::

    client = instrument(client)  # a span for each call; a BlockingClient or a repository will do too
    orders = Typed(client, types, metadata=trace_context)  # each new event says of which trace it is

    async for event in subscription:
        with handling(event):  # a span in that trace
            ...

No other package imports this one. Calls are wrapped on the instrumented object, so other clients pay
nothing. An event gets its trace when it is created, not when it is appended: a retry runs in another span,
and must still have the same content.
"""

from allsource.telemetry.spans import handling, instrument, trace_context

__all__ = ["handling", "instrument", "trace_context"]
