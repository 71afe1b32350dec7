"""Name lookups that are slow, hang or fail."""

import asyncio
import socket
import subprocess
import sys

import pytest

from allsource.cluster.sockets import resolver
from allsource.cluster.sockets.resolver import Resolver
from tests.waiting import until


async def test_families_alternate_and_no_address_is_repeated(names):
    names.addresses["a.test"] = ["fd00::1", "fd00::2", "fd00::1", "127.0.0.1"]
    assert await Resolver().resolve("a.test") == ["fd00::1", "127.0.0.1", "fd00::2"]


async def test_an_unknown_name_is_an_error_until_it_exists(names):
    one = Resolver()
    with pytest.raises(socket.gaierror, match="unknown name"):
        await one.resolve("a.test")
    names.addresses["a.test"] = ["127.0.0.1"]
    assert await one.resolve("a.test") == ["127.0.0.1"]
    del names.addresses["a.test"]
    assert await one.resolve("a.test") == ["127.0.0.1"], "the last result outlasts an outage"


async def test_hung_lookups_use_few_threads_and_block_no_other_name(names, monkeypatch):
    monkeypatch.setattr(resolver, "REPEAT_S", 0.001)
    names.addresses |= {"hung.test": ["127.0.0.2"], "a.test": ["127.0.0.1"]}
    names.hold("hung.test")
    hung = [asyncio.create_task(Resolver().resolve("hung.test")) for _ in range(100)]
    await until(lambda: len(names.waiting) >= resolver.THREADS_MAX)
    assert await Resolver().resolve("a.test") == ["127.0.0.1"]
    names.release()
    assert await asyncio.gather(*hung) == [["127.0.0.2"]] * 100
    assert len(names.waiting) == resolver.THREADS_MAX


async def test_one_hung_lookup_does_not_block_its_name(names, monkeypatch):
    monkeypatch.setattr(resolver, "REPEAT_S", 0.05)
    names.addresses["a.test"] = ["127.0.0.1"]
    names.hold()
    resolving = asyncio.create_task(Resolver().resolve("a.test"))
    await until(lambda: names.waiting)
    names.answer_new_lookups()
    assert await resolving == ["127.0.0.1"]


async def test_a_late_result_is_used_by_the_next_call(names):
    one = Resolver()
    names.addresses["a.test"] = ["127.0.0.1"]
    await one.resolve("a.test")
    names.hold()
    names.addresses["a.test"] = ["127.0.0.2"]
    assert await one.resolve("a.test") == ["127.0.0.1"]
    await until(lambda: names.waiting)
    names.release()
    await until(lambda: not names.waiting[0].is_alive())
    names.hold()
    assert await one.resolve("a.test") == ["127.0.0.2"]


_EXITS = """
import asyncio, socket, threading
from allsource.client import Client, Unavailable
socket.getaddrinfo = lambda *_, **__: threading.Event().wait()
try:
    asyncio.run(Client("hung.test:1", secret="s", timeout_s=0.1).open())
except Unavailable as error:
    print(error)
"""


@pytest.mark.process
def test_a_hung_lookup_does_not_keep_the_process_from_exiting():
    done = subprocess.run(
        [sys.executable, "-c", _EXITS], capture_output=True, text=True, timeout=60, check=True
    )
    assert "hung.test:1: the name lookup" in done.stdout
    assert done.stderr == ""
