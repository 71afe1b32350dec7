"""A group's state while one partition has no quorum."""

import threading
import time

import pytest

from allsource.cli.app import run
from allsource.client import Backoff, Client, NewEvent, Unavailable, arguments
from allsource.storage.groups.partition_reads import PartitionReads
from allsource.storage.model.errors import NoMajority
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import failures_stream, stream_of_group
from allsource.testing.node import MemoryNode

COUNT = 4
REASON = "too few replicas are up"
OWN = partition_of(stream_of_group("billing"), COUNT)
OTHERS = [partition for partition in range(COUNT) if partition != OWN]
STREAM = next(name for number in range(99) if partition_of(name := f"order-{number}", COUNT) == OWN)


class Outage:
    """Rejects the reads of one partition."""

    def __init__(self, monkeypatch):
        self.partition = None
        start = Client._start

        async def start_or_reject(client, request, wait_s):
            if arguments.route_of(request, COUNT)[0] == self.partition:
                raise NoMajority(REASON)
            return await start(client, request, wait_s)

        monkeypatch.setattr(Client, "_start", start_or_reject)


def test_the_state_shows_a_wait_and_never_passes_for_complete(monkeypatch, capsys):
    assert partition_of(failures_stream("billing"), COUNT) in OTHERS
    outage = Outage(monkeypatch)
    with MemoryNode(partitions=COUNT) as node:
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)

        def groups(*words, status=1):
            capsys.readouterr()
            assert run(["groups", *words, "--node", node.address]) == status
            return capsys.readouterr()

        with node.blocking_client() as client:
            group = client.group("billing")
            client.append(STREAM, NewEvent.json("T"))

            @client.consumer("billing", retry=Backoff(1), poison="park")
            def bill(event, context):
                raise NoMajority("the ledger has no quorum")

            worker = threading.Thread(target=bill.run)
            worker.start()
            try:
                assert any(group.state().retries or time.sleep(0.05) for _ in range(1200))
                assert group.state(allow_partial=True).unavailable == ()

                for down in OTHERS:
                    outage.partition = down
                    with pytest.raises(Unavailable):
                        group.state()
                    state = group.state(allow_partial=True)
                    assert [(each.partition, each.error) for each in state.unavailable] == [(down, REASON)]
                    assert {each.partition for each in state.partitions} == set(range(COUNT)) - {down}
                    assert not state.lag_is_exact
                    assert state.oldest_unhandled_age_s is None
                    for words in (["show", "billing"], ["list"]):
                        said = groups(*words)
                        assert "waits for the store: NoMajority" in said.out
                        assert "unknown" in said.out
                        assert f"partition {down} is unavailable: {REASON}" in said.err
                        assert '"lag"' not in groups(*words, "--json").out

                outage.partition = OWN
                with pytest.raises(NoMajority, match=f"partition {OWN}.*{REASON}"):
                    group.state(allow_partial=True)
                for words in (["show", "billing"], ["list"]):
                    error = groups(*words).err
                    assert f"partition {OWN}" in error
                    assert REASON in error

                outage.partition = None
                assert "1 event behind" in groups("show", "billing", status=0).out
            finally:
                bill.stop()
                worker.join()


async def test_a_partition_that_has_failed_is_not_asked_again():
    reads, asked = PartitionReads(allow_partial=True), []

    async def read():
        asked.append(True)
        raise NoMajority(REASON)

    assert [await reads.read(2, read), await reads.read(2, read)] == [None, None]
    assert len(asked) == 1
    assert list(reads.errors) == [2]
