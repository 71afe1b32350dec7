"""What a member logs: the event that failed, and an outage."""

from allsource.client import Backoff, NewEvent, Unavailable
from allsource.client.consuming import shared_state
from tests.support.consumers import Running, until_parked
from tests.support.server_fixtures import memory_node
from tests.waiting import until

node = memory_node(partitions=1, beat_s=0.05)


def lines(caplog, text):
    return [message for message in caplog.messages if text in message]


async def test_a_warning_names_the_event_that_failed_and_no_other_of_its_batch(client, caplog):
    for stream in "abc":
        await client.append(stream, NewEvent.json("T", stream))

    @client.consumer("g", batch=10, retry=Backoff(1), poison="park")
    async def handle(events, context):
        if "b" in [event.stream for event in events]:
            raise ValueError("no")

    async with Running() as running:
        running.start(handle)
        await until_parked(client, 1)
        await until(lambda: lines(caplog, "parked"))
    whole, single = lines(caplog, "failed")
    assert "a batch of 3 events" in whole
    assert "position" not in whole
    for line in (single, *lines(caplog, "parked")):
        assert "version 1 of stream 'b' (position 2 of partition 0)" in line


async def test_an_outage_and_its_end_are_logged(node, client, caplog, monkeypatch):
    monkeypatch.setattr(shared_state, "TICK_S", 0.05)

    @client.consumer("g")
    async def handle(event, context): ...

    async with Running() as running:
        running.start(handle)
        await until(lambda: handle.partitions)
        with node.away():
            await until(lambda: lines(caplog, "keeps trying"))
        await until(lambda: lines(caplog, "available again"))


def test_a_long_outage_of_a_partition_is_logged_rarely_and_a_short_one_never(caplog):
    log = shared_state.OutageLog("g")
    for ticks in (shared_state.LATE_TICKS - 1, shared_state.LATE_TICKS + shared_state.REMINDER_TICKS):
        for troubles in [{3: Unavailable("no leader")}] * ticks + [{}]:
            log.heartbeat(None)
            log.tick(troubles)
    assert [len(lines(caplog, text)) for text in ("", "partitions [3]", "available again")] == [3, 2, 1]
