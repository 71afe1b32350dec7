"""Tracing: spans for calls, and context propagation from an append through event metadata to the
handler."""

import subprocess
import sys
from collections.abc import Iterator

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from allsource import open_repository
from allsource.client import Client, InvalidRequest, NewEvent, NotFound, StreamAppend, WrongExpectedVersion
from allsource.repository import BlockingRepository
from allsource.telemetry import handling, instrument, trace_context
from allsource.testing import allsource_node
from allsource.testing.node import MemoryNode
from allsource.typed import Aggregate, Typed
from tests.support.snapshots import Sum
from tests.typed.orders import OrderPaid, order_types

__all__ = ["allsource_node"]


class Traces:
    """A program's own provider, and what it collects."""

    def __init__(self) -> None:
        self.provider = TracerProvider()
        self._exporter = InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = self.provider.get_tracer("program")

    def take(self) -> list[ReadableSpan]:
        """The spans that have ended since the last call, in order."""
        spans = list(self._exporter.get_finished_spans())
        self._exporter.clear()
        return spans


@pytest.fixture
def traces() -> Iterator[Traces]:
    traces = Traces()
    yield traces
    traces.provider.shutdown()


def attributes(span: ReadableSpan) -> dict[str, object]:
    assert span.attributes is not None
    return {name.rpartition(".")[2]: value for name, value in span.attributes.items()}


async def test_deletions_and_scavenging_have_spans(traces: Traces) -> None:
    async with open_repository("memory://") as events:
        await events.append("log-1", [NewEvent.json("Logged") for _ in range(4)])
        instrument(events, tracer_provider=traces.provider)
        await events.set_retention([{"prefix": "log-", "max_count": 3}])
        await events.scavenge()
        await events.truncate("log-1", 3)
        await events.erase("log-1")
        await events.delete("log-1")
        await events.set_retention((), replacing=[{"prefix": "log-", "max_count": 3}])
    spans = traces.take()
    names = ["set_retention", "scavenge", "truncate", "erase", "delete", "set_retention"]
    assert [span.name for span in spans] == names
    assert attributes(spans[1])["expired_events"] == 1
    assert [span.attributes["messaging.destination.name"] for span in spans[2:5]] == ["log-1"] * 3


@pytest.mark.parametrize("store", ["node", "memory"])
async def test_a_client_makes_a_span_for_each_call(
    store: str, allsource_node: MemoryNode, traces: Traces
) -> None:
    async with allsource_node.client() if store == "node" else Client("memory://") as plain:
        client = instrument(plain, tracer_provider=traces.provider)
        assert client is plain
        assert instrument(client, tracer_provider=traces.provider) is client  # not twice
        await client.append("s", [NewEvent.json("T"), NewEvent.json("T")])
        await client.read_stream("s")
        with pytest.raises(WrongExpectedVersion):
            await client.append(stream="s", events=NewEvent.json("T"), expected_version=5)
    append, read, refused = traces.take()
    assert (append.name, append.kind) == ("append", SpanKind.PRODUCER)
    assert attributes(append) == {
        "system": "allsource",
        "type": "send",
        "name": "s",
        "message_count": 2,
        "partition": attributes(append)["partition"],
        "duplicate": False,
    }
    assert (read.name, read.kind) == ("read_stream", SpanKind.CLIENT)
    assert refused.status.status_code is StatusCode.ERROR
    assert refused.attributes is not None
    assert refused.attributes["error.type"] == "wrong_expected_version"


async def test_the_span_of_a_typed_append_names_the_stream(
    allsource_node: MemoryNode, traces: Traces
) -> None:
    address = f"allsource://{allsource_node.address}?secret={allsource_node.secret}"
    async with allsource_node.client() as client, open_repository(address) as repository:
        for base in (client, repository):
            instrument(base, tracer_provider=traces.provider)
            await Typed(base, order_types()).append("order-1", OrderPaid(1))
            (append,) = traces.take()
            assert (append.name, attributes(append)["name"]) == ("append", "order-1")


def test_a_blocking_client_makes_spans(allsource_node: MemoryNode, traces: Traces) -> None:
    with allsource_node.blocking_client() as client, traces.tracer.start_as_current_span("work") as work:
        instrument(client, tracer_provider=traces.provider).append("s", NewEvent.json("T"))
    append, _ = traces.take()
    assert append.parent == work.get_span_context()


def test_a_blocking_repository_makes_spans(traces: Traces) -> None:
    with BlockingRepository("memory://") as events:
        instrument(events, tracer_provider=traces.provider)
        events.append_to_stream("s", NewEvent.json("T"))
        order = events.load_stream("s")
        order.append_event(NewEvent.json("T"))
        events.save_stream(order)
        events.append(StreamAppend("s", NewEvent.json("T")))
    assert [span.name for span in traces.take()] == [
        "append_to_stream",
        "load_stream",
        "save_stream",
        "append",
    ]


async def test_a_handler_continues_the_trace_of_the_append(traces: Traces) -> None:
    async with open_repository("memory://") as repository:
        instrument(repository, tracer_provider=traces.provider)
        orders = Typed(repository, order_types(), metadata=trace_context)
        with traces.tracer.start_as_current_span("request") as request:
            secret = context.attach(baggage.set_baggage("user", "ada"))
            await orders.append("order-1", OrderPaid(1), metadata={"a": 1})
            context.detach(secret)
        await orders.append("order-1", OrderPaid(2))  # outside any trace
        first, second = await orders.read_stream("order-1")
        assert first.event.metadata_json().keys() == {"traceparent", "a"}
        assert second.event.metadata == b""
        traces.take()
        with traces.tracer.start_as_current_span("consumer") as consumer:
            with handling(first.event, tracer_provider=traces.provider):
                await orders.append("mail", OrderPaid(1))
            with handling(second.event, tracer_provider=traces.provider):
                pass
        mailed, handled, other, _ = traces.take()
    assert handled.name == "process OrderPaid"
    assert handled.parent is not None
    assert (handled.parent.trace_id, handled.parent.span_id) == (
        request.get_span_context().trace_id,
        request.get_span_context().span_id,
    )
    assert [link.context for link in handled.links] == [consumer.get_span_context()]
    assert mailed.parent == handled.context
    assert other.parent == consumer.get_span_context()


@pytest.mark.parametrize("metadata", [b"traceparent", b'["traceparent"]', b'{"traceparent":"nonsense"}'])
async def test_metadata_without_a_trace_context_starts_a_new_trace(metadata: bytes, traces: Traces) -> None:
    async with open_repository("memory://") as repository:
        await repository.append_to_stream("s", NewEvent("T", b"1", metadata))
        (event,) = await repository.read_stream("s")
        with handling(event, tracer_provider=traces.provider) as span:
            assert span.get_span_context().is_valid
    (handled,) = traces.take()
    assert handled.parent is None


def test_an_append_is_repeated_in_another_span_with_the_same_content(
    allsource_node: MemoryNode, traces: Traces
) -> None:
    """The event gets its trace context when it is created."""
    with allsource_node.blocking_client() as plain:
        client = instrument(plain, tracer_provider=traces.provider)
        with traces.tracer.start_as_current_span("first"):
            event = NewEvent.json("T", 1, trace_context())
            client.append("s", event)
        with traces.tracer.start_as_current_span("again"):
            assert client.append("s", event).duplicate


def test_the_context_is_empty_outside_a_trace() -> None:
    assert trace_context() == {}
    assert not trace.get_current_span().get_span_context().is_valid
    with pytest.raises(InvalidRequest, match="can be instrumented, not a int"):
        instrument(5)


@pytest.mark.process
def test_other_modules_do_not_import_telemetry() -> None:
    line = "import sys, allsource.client, allsource.typed; print('opentelemetry' in sys.modules)"
    run = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "False"


@pytest.mark.process
def test_a_missing_dependency_says_what_to_install() -> None:
    line = "import sys; sys.modules['opentelemetry'] = None; import allsource.telemetry"
    run = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=False)
    assert "pip install opentelemetry-api" in run.stderr


async def test_a_command_with_a_key_causes_no_error_span(
    allsource_node: MemoryNode, traces: Traces
) -> None:
    """It finds no stream at first, and no snapshot once the stream is long."""
    async with allsource_node.client(timeout_s=60) as client:
        instrument(client, tracer_provider=traces.provider)
        sums = Aggregate(Typed(client, order_types()), Sum, Sum.after, schema_version=1, every=2)
        for key in "abcdad":
            await sums.update("s", lambda _: OrderPaid(1), key=key)
        spans = traces.take()
        assert {span.status.status_code for span in spans} == {StatusCode.UNSET}
        assert (spans[0].name, attributes(spans[0])["found"]) == ("read_stream", False)
        with pytest.raises(NotFound):
            await client.erase("missing")
        assert traces.take()[0].status.status_code is StatusCode.ERROR
