"""A client that has been used can go to another process, which connects by itself."""

import multiprocessing
import pickle
import ssl
from dataclasses import dataclass

import pytest
import trustme

from allsource import BlockingClient, NewEvent, tls_context
from allsource.typed import BlockingAggregate, BlockingTyped, EventTypes
from tests.support.server_fixtures import memory_node

types = EventTypes()


@types.register("Paid")
@dataclass
class Paid:
    amount: int


def add(total, event):
    return total + event.amount


node = memory_node(scope="module")


def sent(value):
    return pickle.loads(pickle.dumps(value))


@pytest.mark.process
def test_a_used_client_appends_in_a_process_that_is_not_forked(node):
    with node.blocking_client(timeout_s=60) as client:
        client.append("spawned", NewEvent.json("First"))
        arguments = (client, "spawned", NewEvent.json("Second"))
        child = multiprocessing.get_context("spawn").Process(target=BlockingClient.append, args=arguments)
        child.start()
        child.join()
        assert [event.type for event in client.stream("spawned")] == ["First", "Second"]


def test_closing_the_received_client_leaves_the_original_open(node):
    with node.blocking_client(timeout_s=60) as client:
        client.append("copied", NewEvent.json("First"))
        with sent(client) as received:
            received.append("copied", NewEvent.json("Second"))
        assert client.stream_info("copied").current_version == 2


async def test_an_open_client_arrives_unopened(node):
    async with node.client(timeout_s=60) as client:
        await client.append("async", NewEvent.json("First"))
        async with sent(client) as received:
            assert (await received.stream_info("async")).current_version == 1


def test_the_typed_wrappers_of_a_used_client_can_be_sent(node):
    with node.blocking_client(timeout_s=60) as client:
        typed, totals = BlockingTyped(client, types), BlockingAggregate(client, types, int, add)
        typed.append("typed", Paid(1))
        totals.update("typed", lambda _: [Paid(2)])
        sent(typed).append("typed", Paid(4))
        assert sent(totals).load("typed").state == 7


def test_a_tls_context_arrives_with_its_files_and_settings(tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    context = tls_context(tmp_path / "ca.pem")
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    received = sent(context)
    assert received.get_ca_certs() == context.get_ca_certs() != []
    assert (received.minimum_version, received.check_hostname) == (ssl.TLSVersion.TLSv1_3, True)
