"""The blocking APIs in whole programs: at exit, in a forked child, and under gevent."""

import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from textwrap import dedent
from uuid import uuid4

import pytest

from tests.storage.postgres_server import PostgresServer
from tests.support.server_fixtures import memory_node, own_postgres

DEADLINE_S = 120

IMPORTS = """
import asyncio, atexit, os, sys, threading
from allsource import AllsourceError, BlockingClient, BlockingRepository, NewEvent, open_repository

def store():
    if os.environ["STORE"] == "client":
        return BlockingClient(os.environ["ADDRESS"], secret=os.environ["SECRET"], timeout_s=60)
    return BlockingRepository(os.environ["STORE"])

def append(events, stream="s"):
    return events.append(stream, NewEvent.json("T")).streams[0].last_version
"""
PATCH = "from gevent import monkey; monkey.patch_all()\n"


node = memory_node(partitions=2)


server = own_postgres()


@pytest.fixture(params=["client", "rocksdb", pytest.param("database", marks=pytest.mark.postgres)])
def environment(request, node, tmp_path):
    if request.param == "database":
        address = f"{request.getfixturevalue('server').dsn}&schema=s{uuid4().hex}"
        return {**os.environ, "STORE": "client", "ADDRESS": address, "SECRET": ""}
    return {
        **os.environ,
        "STORE": "client" if request.param == "client" else f"rocksdb://{tmp_path}/store",
        "ADDRESS": node.address.replace("127.0.0.1", "localhost"),  # so that it needs a lookup
        "SECRET": node.secret,
    }


only_client = pytest.mark.parametrize("environment", ["client"], indirect=True)


def output(environment, text, head=IMPORTS):
    """The words that a program prints. It must succeed without a complaint."""
    command = [sys.executable, "-W", "ignore", "-c", head + dedent(text)]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S)
    assert (run.returncode, run.stderr) == (0, "")
    return run.stdout.split()


def test_calls_work_in_atexit_and_fail_in_a_late_finalizer(environment):
    text = """
        class Owner:
            def __init__(self):
                self.events = store().__enter__()
                self.subscription = self.events.subscribe().__enter__()
            def __del__(self):
                try:
                    self.events.list_streams()
                except Exception as error:
                    os.write(1, error.code.encode())
                self.subscription.close()
                self.events.__exit__(None, None, None)
        owner = Owner()
        atexit.register(lambda: print(append(owner.events), flush=True))
    """
    assert output(environment, text) == ["1", "unavailable"]


def test_a_thread_works_after_the_main_thread_has_returned(environment):
    text = """
        def late():
            threading.main_thread().join()
            for _ in range(2):
                with store() as events:
                    print(append(events))
        threading.Thread(target=late).start()
    """
    assert output(environment, text) == ["1", "2"]


@pytest.mark.parametrize("head", [IMPORTS, PATCH + IMPORTS], ids=["threads", "greenlets"])
def test_a_program_exits_while_daemon_threads_append(environment, head):
    text = """
        events, busy = store().__enter__(), threading.Event()
        def write():
            while append(events):
                events.read_stream("s")
                busy.set()
        for _ in range(4):
            threading.Thread(target=write, daemon=True).start()
        print(busy.wait())
    """
    assert output(environment, text, head) == ["True"]


def test_a_forked_child_exits_with_its_status_and_leaves_the_parent_working(environment):
    text = """
        with store() as events, events.subscribe(stream="s") as subscription:
            append(events)
            if not os.fork():
                try:
                    print(append(events, "child"))
                except AllsourceError as error:
                    print(error.code)
                sys.exit(7)
            print(os.waitstatus_to_exitcode(os.wait()[1]), append(events))
            print(*[event.version for _, event in zip(range(2), subscription)])
        with store() as events:
            print(append(events))
    """
    in_child = "1" if environment["STORE"] == "client" else "invalid"
    assert output(environment, text) == [in_child, "7", "2", "1", "2", "3"]


def test_a_child_that_leaves_an_async_with_does_not_close_for_its_parent(environment):
    text = """
        from allsource import Client
        async def main():
            if os.environ["STORE"] == "client":
                events = Client(os.environ["ADDRESS"], secret=os.environ["SECRET"])
            else:
                events = open_repository(os.environ["STORE"])
            async with events:
                await events.append("s", NewEvent.json("T"))
                if not os.fork():
                    await events.__aexit__(None, None, None)
                    os._exit(7)
                print(os.waitstatus_to_exitcode(os.wait()[1]))
                print((await events.append("s", NewEvent.json("T"))).streams[0].last_version)
        asyncio.run(main())
    """
    assert output(environment, text) == ["7", "2"]


@pytest.mark.parametrize("head", [PATCH + IMPORTS, IMPORTS + PATCH], ids=["patched first", "patched last"])
def test_greenlets_wait_without_blocking_each_other(environment, head):
    text = """
        import gevent
        with store() as events, BlockingRepository("memory://") as other:
            with events.subscribe(stream="s") as subscription:
                seen, complete = [], threading.Event()
                def read():
                    for event in subscription:
                        seen.append(event.version)
                        if len(seen) == 20:
                            complete.set()
                reader = gevent.spawn(read)
                gevent.joinall([gevent.spawn(append, events) for _ in range(20)], raise_error=True)
                complete.wait()
            reader.get()
            print(seen == list(range(1, 21)), append(other), asyncio.run(asyncio.sleep(0, "free")))
    """
    assert output(environment, text, head) == ["True", "1", "free"]


@only_client
def test_under_gevent_a_handler_is_a_greenlet_of_the_applications_thread(environment):
    text = """
        import gevent
        hub = gevent.get_hub()
        with store() as client:
            @client.consumer("g", prefix="s")
            def handle(event, context):
                print(gevent.get_hub() is hub, append(client, "out"))
                handle.stop()
            append(client)
            handle.run()
    """
    assert output(environment, text, PATCH + IMPORTS) == ["True", "1"]


@only_client
def test_under_gevent_closed_clients_leave_no_descriptors(environment):
    text = """
        for _ in range(30):
            with store() as client:
                append(client)
            print(len(os.listdir("/dev/fd")))
    """
    first, *_, last = map(int, output(environment, text, PATCH + IMPORTS))
    assert last - first < 10, "a few pooled threads keep theirs"


@contextmanager
def gunicorn(application, environment, directory, *options):
    """Yields a function that sends requests, eight at a time, and returns their JSON responses."""
    (directory / "shop.py").write_text(IMPORTS + dedent(application))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "-b", f"fd://{listener.fileno()}", "shop:app"],
            cwd=directory,
            env={**environment, "HOME": str(directory)},
            pass_fds=[listener.fileno()],
        )
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(_):
        with direct.open(url, timeout=DEADLINE_S) as response:
            return json.load(response)

    with server, ThreadPoolExecutor(8) as pool:
        try:
            yield lambda count: list(pool.map(get, range(count)))
        finally:
            server.terminate()
    assert server.returncode == 0


def test_gunicorn_with_gevent_workers(environment, tmp_path):
    application = """
        events = store().__enter__()
        def app(environ, start_response):
            start_response("200 OK", [])
            return [str(append(events)).encode()]
    """
    with gunicorn(application, environment, tmp_path, "-k", "gevent") as send:
        assert sorted(send(40)) == list(range(1, 41))


@pytest.fixture(params=["node", pytest.param("database", marks=pytest.mark.postgres)])
def stoppable(request):
    """A program's environment, and a context manager within which its store is down."""
    if request.param == "node":
        node = request.getfixturevalue("node")
        yield {**os.environ, "STORE": "client", "ADDRESS": node.address, "SECRET": node.secret}, node.away
        return

    @contextmanager
    def stopped():
        server.stop()
        yield
        server.start()

    with PostgresServer() as server:
        yield {**os.environ, "STORE": "client", "ADDRESS": server.dsn, "SECRET": ""}, stopped


def test_a_preloaded_flask_application_starts_while_the_store_is_down(stoppable, tmp_path):
    application = """
        from flask import Flask, jsonify
        from allsource import Unavailable

        app = Flask(__name__)
        client = BlockingClient(os.environ["ADDRESS"], secret=os.environ["SECRET"], timeout_s=1)

        @app.get("/")
        def book():
            try:
                return jsonify(client.append("visits", NewEvent.json("Booked"), timeout_s=60).last_position)
            except Unavailable:
                return jsonify(None)
    """
    environment, down = stoppable
    options = "--preload", "--workers", "2", "--threads", "4"
    with ExitStack() as stack:
        with down():
            send = stack.enter_context(gunicorn(application, environment, tmp_path, *options))
            assert send(4) == [None] * 4
        deadline = time.monotonic() + DEADLINE_S
        booked = send(40)
        while None in booked[-40:]:  # a busy machine can take longer than the timeout to connect
            assert time.monotonic() < deadline
            booked += send(40)
    positions = sorted(filter(None, booked))
    assert positions == list(range(1, len(positions) + 1))


def test_children_connect_again_and_leave_the_connections_of_their_parent_alone(stoppable):
    text = """
        import gc
        client = store()
        group, subscription = client.group("g"), client.subscribe(stream="s")
        append(client)
        events = iter(subscription.__enter__())
        next(events)
        for _ in range(2):
            if not os.fork():
                print(group.parked(), append(client))
                try:
                    next(events)
                except AllsourceError as error:
                    print(error.code)
                client.close()
                gc.collect()
                sys.exit()
            os.wait()
        print(append(client), *[next(events).version for _ in range(3)], flush=True)
        client.close()
        if not os.fork():
            try:
                append(client)
            except AllsourceError as error:
                print(error.details["reason"])
            sys.exit()
        os.wait()
    """
    children = ["[]", "2", "invalid", "[]", "3", "invalid"]
    assert output(stoppable[0], text) == [*children, "4", "2", "3", "4", "client_closed"]
