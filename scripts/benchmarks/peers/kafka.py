"""Kafka: a topic of 32 partitions for each round, in which a stream is the key of its records."""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Self
from uuid import uuid4

from allsource.cli.bench.events import Events
from allsource.cli.output import note
from scripts.benchmarks.peers.kafka_producers import BATCHES, DEFAULT, FOR_SINGLES, IMMEDIATE, PRODUCERS
from scripts.benchmarks.peers.kafka_servers import Brokers
from scripts.benchmarks.peers.system import WORKERS_MAX, WarmSystem, require_library
from scripts.benchmarks.peers.workloads import WRITERS, Round

_PARTITIONS = 32
_CANDIDATES = {1: IMMEDIATE, WRITERS: FOR_SINGLES, WORKERS_MAX: FOR_SINGLES}
_TRIAL_S = 0.75
_CONSUMER = {
    "group.id": "unused",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
    # With the defaults, a scan would pause for up to a second at a time.
    "fetch.wait.max.ms": 10,
    "fetch.queue.backoff.ms": 5,
}


class Kafka(WarmSystem):
    name = "Kafka"
    unsupported = ("readers", "local-readers")
    checks_versions = False
    caveat = "Kafka checks no versions. A short warm-up, shared cores and a Python client understate it."

    def __init__(self) -> None:
        self._brokers = Brokers()
        require_library("confluent_kafka", "confluent-kafka")
        require_library("aiokafka", "aiokafka")
        self._fastest: dict[int, str] = {}
        self.description = (
            f"Version {self._brokers.version}, three brokers that are also the controllers, and 32"
            " partitions. With `acks=all` and `flush.messages=1`, an append waits for all three fsyncs."
            " Kafka cannot read one stream, and a batch is not atomic. The warm-up picks the fastest setup"
            " of librdkafka or aiokafka for each number of writers. The killed broker is not the active"
            " controller, and its session has the default timeout."
        )

    @classmethod
    async def warm_up(
        cls, systems: Sequence[Self], directory: Path, stack: AsyncExitStack, seconds: float
    ) -> None:
        brokers = Brokers()
        await brokers.start(directory, stack)
        # Each variant makes its choice after the warm-up, during which later candidates look faster.
        for system, share in [(systems[-1], 1), *((one, 1 / 6) for one in systems)]:
            system._brokers = brokers
            async with AsyncExitStack() as topic:
                await system._connect(topic, *PRODUCERS)
                compiling = await system._choose_producers(seconds * share)
        systems[0].description += (
            f" After a warm-up of {seconds:g} s, the JIT compilers still took {compiling:.0%} of the"
            " servers' CPU time."
        )

    async def _choose_producers(self, seconds: float) -> float:
        """Repeat the workloads with every producer. Returns the JIT compilers' share of the last pass."""
        trial, rates = Round(self, Events(), min(_TRIAL_S, seconds / 30)), defaultdict(list)
        end = time.monotonic() + seconds
        while True:
            began, before = time.monotonic(), self._brokers.cpu_ticks()
            await trial.batches()
            await trial.scan()
            for writers, names in _CANDIDATES.items():
                for name in names:
                    self._fastest[writers] = name
                    rates[writers, name].append(await trial.appends(writers))
                self._fastest[writers] = max((sum(rates[writers, name][-2:]), name) for name in names)[1]
            if (now := time.monotonic()) + (now - began) / 2 > end:
                break
        for writers, name in self._fastest.items():
            passes = ", ".join(f"{rate:.0f}" for rate in rates[writers, name])
            note(f"warm-up of {self.name}, {writers} in flight, {name}: {passes}")
        compiling, total = self._brokers.cpu_ticks()
        return (compiling - before[0]) / (total - before[1])

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        await self._connect(stack, DEFAULT, BATCHES, *self._fastest.values())

    async def _connect(self, stack: AsyncExitStack, *producers: str) -> None:
        from confluent_kafka import Consumer

        self._topic, brokers = uuid4().hex, self._brokers
        flush = {"flush.messages": "1"} if self.syncs_on_majority else {}
        await brokers.create_topic(self._topic, _PARTITIONS, {"min.insync.replicas": "2", **flush})
        stack.push_async_callback(brokers.delete_topic, self._topic)
        self._senders = {
            name: await stack.enter_async_context(PRODUCERS[name](brokers, self._topic))
            for name in dict.fromkeys(producers)
        }
        self._send, self._reading = self._senders[DEFAULT], None
        # Empty records, which are no events, wait for the leaders and open all connections.
        keys = [b"%d" % number for number in range(8 * _PARTITIONS)]
        await asyncio.gather(*(send(key, [b""]) for send in self._senders.values() for key in keys))
        self._consumer = Consumer(brokers.client_settings | _CONSUMER)
        stack.callback(self._consumer.close)
        await self._streams()

    def prepare_for(self, writers: int) -> None:
        self._send = self._senders[self._fastest[writers]]

    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        await self._send(stream.encode(), [b"%b %b" % (kind.encode(), data)])
        return version + 1

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        values = [b"%b %b" % (kind.encode(), body) for kind, body in zip(kinds, data, strict=True)]
        await self._senders[BATCHES](stream.encode(), values)
        return version + len(data)

    async def _pages(self) -> AsyncIterator[list[Any]]:
        from confluent_kafka import KafkaError, KafkaException, TopicPartition

        unread = set(range(_PARTITIONS))
        self._consumer.assign([TopicPartition(self._topic, number, 0) for number in unread])
        while unread:
            page = []
            for message in self._consumer.consume(1000, 0.005):
                if (error := message.error()) is None:
                    if message.value():
                        page.append(message)
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(message.partition())
                else:
                    raise KafkaException(error)
            yield page
            await asyncio.sleep(0)  # lets a timeout end the scan
        self._consumer.unassign()

    async def scan(self) -> AsyncIterator[int]:
        async for page in self._pages():
            yield len(page)

    async def _streams(self) -> dict[bytes, list[bytes]]:
        streams = defaultdict(list)
        async for page in self._pages():
            for message in page:
                streams[message.key()].append(message.value())
        return streams

    async def read(self, worker: int, stream: str, limit: int) -> Sequence[bytes]:
        """Only for the check after a failover: concurrent calls share a scan of the whole topic."""
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._streams())
        return (await self._reading)[stream.encode()][:limit]

    def data_of(self, event: bytes) -> bytes:
        return event.partition(b" ")[2]

    async def version(self, stream: str) -> int:
        return 0  # `append` ignores it

    async def kill_leader(self) -> None:
        self._brokers.kill_one()


class KafkaWithoutFsync(Kafka):
    name = "Kafka, no fsync"
    syncs_on_majority = False

    def __init__(self) -> None:
        super().__init__()
        self.description = (
            f"Version {self._brokers.version} with its default flushing, and otherwise the same. An"
            " append is acknowledged when every in-sync replica has it in memory."
        )
