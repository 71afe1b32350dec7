"""The clients that append to Kafka. Which one is fastest depends on the number of writers."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any
from zlib import crc32

from scripts.benchmarks.peers.kafka_servers import Brokers

Send = Callable[[bytes, Sequence[bytes]], Awaitable[Any]]
"""Sends values under one key, and waits for the acknowledgement of the last, which follows the others."""

_Report = tuple[asyncio.Future[None], Any]


def _resolve(reports: list[_Report]) -> None:
    for future, error in reports:
        if future.cancelled():
            continue
        if error:
            future.set_exception(RuntimeError(error))
        else:
            future.set_result(None)


@asynccontextmanager
async def librdkafka(
    brokers: Brokers, topic: str, linger_ms: int = 0, compression: str = "none"
) -> AsyncIterator[Send]:
    from confluent_kafka import Producer

    settings = {"enable.idempotence": True, "linger.ms": linger_ms, "compression.type": compression}
    producer = Producer({**brokers.client_settings, "acks": "all", **settings})
    loop, closed, reports = asyncio.get_running_loop(), threading.Event(), list[_Report]()

    def collect_reports() -> None:
        nonlocal reports
        while not closed.is_set():
            if producer.poll(0.05) and reports:
                loop.call_soon_threadsafe(_resolve, reports)
                reports = []

    def send(key: bytes, values: Sequence[bytes]) -> asyncio.Future[None]:
        future = loop.create_future()
        for value in values[:-1]:
            producer.produce(topic, value, key)
        producer.produce(
            topic, values[-1], key, on_delivery=lambda error, _: reports.append((future, error))
        )
        return future

    thread = threading.Thread(target=collect_reports)
    thread.start()
    try:
        yield send
    finally:
        closed.set()
        thread.join()
        producer.purge()
        producer.close()


@asynccontextmanager
async def four_producers(brokers: Brokers, topic: str) -> AsyncIterator[Send]:
    """A broker serves the requests of a connection in turn, so more connections overlap its fsyncs."""
    async with AsyncExitStack() as stack:
        senders = [await stack.enter_async_context(librdkafka(brokers, topic, 5)) for _ in range(4)]
        yield lambda key, values: senders[crc32(key) % 4](key, values)  # librdkafka partitions by CRC-32


@asynccontextmanager
async def aiokafka(brokers: Brokers, topic: str) -> AsyncIterator[Send]:
    from aiokafka import AIOKafkaProducer

    logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it logs each retry on a new topic
    producer = AIOKafkaProducer(bootstrap_servers=brokers.addresses, acks="all", enable_idempotence=True)

    async def send(key: bytes, values: Sequence[bytes]) -> None:
        await [await producer.send(topic, value, key) for value in values][-1]

    async with producer:
        yield send


DEFAULT, BATCHES = "librdkafka", "librdkafka with LZ4"
IMMEDIATE = {DEFAULT: librdkafka, "aiokafka": aiokafka}
"""They do not wait for further records, which a lone writer never sends."""
FOR_SINGLES = IMMEDIATE | {
    "librdkafka, lingering 5 ms": partial(librdkafka, linger_ms=5),
    "librdkafka, lingering 20 ms": partial(librdkafka, linger_ms=20),
    "four of librdkafka": four_producers,
}
PRODUCERS = FOR_SINGLES | {BATCHES: partial(librdkafka, linger_ms=5, compression="lz4")}
