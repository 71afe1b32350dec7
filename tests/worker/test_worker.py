"""`allsource worker`: its targets, its stop, its log and its health endpoint."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from textwrap import dedent
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest

from allsource.cli.app import run
from allsource.client import Backoff, BlockingClient, Client, InvalidRequest, NewEvent
from allsource.client.consuming.claim import attempt_ended
from allsource.storage.groups.group_records import defining
from allsource.storage.model.entry import Mark
from allsource.storage.model.stream_names.group_filter import Definition, GroupFilter
from allsource.storage.model.stream_names.groups import attempts_mark, stream_of_group
from allsource.testing.node import MemoryNode
from allsource.worker import run_worker
from allsource.worker.health import health_address
from allsource.worker.targets import load
from tests.waiting import DEADLINE_S


@pytest.fixture
def node():
    with MemoryNode(partitions=1) as node:
        with node.blocking_client(timeout_s=60) as client:
            client.append("order-1", NewEvent.json("OrderPaid"))
        yield node


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def wait_until(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def get(port, probe):
    url = f"http://127.0.0.1:{port}/health/{probe}"
    try:
        with build_opener(ProxyHandler({})).open(url, timeout=DEADLINE_S) as response:
            return response.status, json.load(response)
    except HTTPError as error:
        with error:
            return error.code, json.load(error)
    except OSError:
        return 0, {}


class Waiting:
    """A job that does nothing until it is stopped."""

    def __init__(self):
        self.stopped = threading.Event()
        self.stop = self.stopped.set

    def run(self):
        assert self.stopped.wait(DEADLINE_S)


class Script:
    """A job that ends when its function does."""

    def __init__(self, function):
        self.run, self.stop = function, lambda: None


def lines_of(text):
    return [json.loads(line) for line in text.splitlines()]


def test_every_kind_of_target_runs_and_is_cleaned_up(node):
    handled, steps = set(), []
    client = Client(node.address, secret=node.secret, timeout_s=60)
    blocking = BlockingClient(node.address, secret=node.secret, timeout_s=60)

    def note(event, context):
        handled.add(context.group)

    async def note_async(event, context):
        note(event, context)

    def plain():
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        yield blocking.consumer("plain")(note)
        steps.append("plain")

    async def returning():
        return (client.consumer("returning")(note_async),)

    async def yielding():
        async with node.client(timeout_s=60) as own:
            yield own.consumer("yielding")(note_async)
            steps.append("yielding")

    done = Script(lambda: wait_until(lambda: len(handled) == 4))
    targets = [client.consumer("direct")(note_async), [plain, returning], lambda: yielding, done]
    assert run_worker(targets, stop_timeout_s=DEADLINE_S) == 0
    assert (handled, steps) == ({"direct", "plain", "returning", "yielding"}, ["yielding", "plain"])


def test_a_failure_stops_the_other_jobs(node, capsys):
    other = Waiting()
    with node.blocking_client(timeout_s=60) as client:
        failing = client.consumer("g", retry=Backoff(1))(lambda event, context: 1 / 0)
        assert run_worker([failing, other], log_format="json", stop_timeout_s=DEADLINE_S) == 1
    assert other.stopped.is_set()
    lines = lines_of(capsys.readouterr().err)
    (failure,) = [line for line in lines if "code" in line]
    assert (failure["job"], failure["exception"][0]["exc_type"]) == ("g", "ZeroDivisionError")
    assert all(line["worker"].endswith(f"-{os.getpid()}") for line in lines)
    assert "allsource.consumer" in {line.get("logger") for line in lines}


def test_a_job_that_does_not_stop_is_cancelled():
    assert run_worker([Script(asyncio.Event().wait), Script(lambda: None)], stop_timeout_s=0.05) == 1


def test_a_signal_ends_a_start_that_hangs():
    async def hangs():
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    before = signal.getsignal(signal.SIGTERM)
    assert run_worker([hangs], stop_timeout_s=DEADLINE_S) == 0
    assert signal.getsignal(signal.SIGTERM) is before


def test_a_worker_is_not_ready_while_it_waits_for_its_database(node, port):
    class Table:
        is_down = True

        def claim(self, *arguments):
            return 0

        def probe_database(self):
            if self.is_down:
                raise OSError("a secret")

    def check():
        reasons = ["group g waits for its database"]
        wait_until(lambda: get(port, "ready") == (503, {"ready": False, "reasons": reasons}))
        assert get(port, "live")[0] == 200
        table.is_down = False
        wait_until(lambda: get(port, "ready")[0] == 200)

    table = Table()
    with node.blocking_client(timeout_s=60) as client:
        member = client.consumer("g", table=table, types=["None"])(print)
        assert run_worker([member, Script(check)], health=str(port), stop_timeout_s=DEADLINE_S) == 0


def test_a_worker_is_not_ready_while_it_waits_for_a_reset_of_the_filter(node, port):
    def check():
        def has_the_reason():
            status, body = get(port, "ready")
            assert status != 200
            return "reset-filter g" in str(body)

        wait_until(has_the_reason)
        client.group("g").reset_filter()
        wait_until(lambda: get(port, "ready")[0] == 200)

    with node.blocking_client(timeout_s=60) as client:
        narrow = GroupFilter(types=("A",))
        client.append(
            stream_of_group("g"), defining(Definition("", GroupFilter(), (narrow,)), paused=False)
        )
        member = client.consumer("g", types=narrow.types)(print)
        assert run_worker([member, Script(check)], health=str(port), stop_timeout_s=DEADLINE_S) == 0


def test_the_annotations_of_a_factory_are_not_evaluated():
    def factory() -> OnlyForTypeCheckers:  # noqa: F821
        return Waiting()

    with ExitStack() as stack:
        assert [type(job.value) for job in load(factory, stack)] == [Waiting]


def test_a_busy_health_port_is_an_error():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert run_worker([Waiting()], health=str(listener.getsockname()[1])) == 1


def test_the_health_address_is_on_loopback_by_default():
    assert (health_address("81"), health_address("[::1]:81")) == (("127.0.0.1", 81), ("::1", 81))
    for wrong in ("", "0", "localhost", "70000"):
        with pytest.raises(InvalidRequest):
            health_address(wrong)


@pytest.mark.parametrize(
    ("targets", "status", "hint"),
    [
        ("wrong_jobs", 2, "MODULE:NAME"),
        ("wrong_jobs.py:", 2, "MODULE:NAME"),
        ("no_such_package.jobs:x", 2, "no module 'no_such_package'"),
        ("wrong_jobs:missing", 2, "no attribute 'missing'"),
        *[
            (f"wrong_jobs:{name}", 2, "`run`")
            for name in ("handler", "empty", "nothing", "later", "client")
        ],
        ("wrong_jobs:job wrong_jobs:job", 2, "twice"),
        ("wrong_import:x", 1, "no_such_dependency"),
    ],
)
def test_a_wrong_target_is_explained(targets, status, hint, tmp_path, monkeypatch, capsys):
    source = """
        from allsource import Client
        client = Client("127.0.0.1:1", secret="s" * 32)
        async def handler(event, context): ...
        def nothing(): ...
        async def later(): ...
        empty, job = [], client.consumer("g")(handler)
    """
    (tmp_path / "wrong_jobs.py").write_text(dedent(source))
    (tmp_path / "wrong_import.py").write_text("import no_such_dependency")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert run(["worker", *targets.split()]) == status
    sys.modules.pop("wrong_jobs", None)
    assert hint in capsys.readouterr().err


@contextmanager
def started(directory, source, *arguments, secret=""):
    (directory / "shop.py").write_text(source)
    command = [sys.executable, "-m", "allsource", "worker", *arguments]
    environment = {**os.environ, "ALLSOURCE_SECRET": secret}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=directory, env=environment, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.process
def test_a_worker_finishes_its_event_after_sigterm(node, port, tmp_path):
    source = dedent(f"""
        import asyncio, os
        from allsource import Client
        client = Client({node.address!r}, secret=os.environ["ALLSOURCE_SECRET"])
        @client.consumer("billing", prefix="order-", types=["OrderPaid"], poison="park")
        async def bill(event, context):
            print("billing", event.stream, flush=True)
            await asyncio.to_thread(os.read, os.open("gate", os.O_RDWR), 1)
    """)
    os.mkfifo(tmp_path / "gate")
    arguments = ("shop:bill", "--health", str(port), "--log-format", "json", "--stop-timeout", "5m")
    with started(tmp_path, source, *arguments, secret=node.secret) as process:
        assert process.stdout.readline() == "billing order-1\n"
        wait_until(lambda: get(port, "ready")[0] == 200)
        process.terminate()
        wait_until(lambda: get(port, "ready")[1].get("reasons") == ["the worker is stopping"])
        (tmp_path / "gate").write_text("x")
        log = process.communicate(timeout=DEADLINE_S)[1]
    assert (process.returncode, lines_of(log)[-1]["status"]) == (0, 0)
    with node.blocking_client(timeout_s=60) as client:
        assert client.group("billing").state().lag == 0


HANDLERS_THAT_OUTLAST_A_STOP = {
    "thread": ("BlockingClient", "def", "time.sleep(0.05)", "50ms"),
    "blocked loop": ("Client", "async def", "time.sleep(0.05)", "5m"),
    "killed": ("Client", "async def", "await asyncio.sleep(0.05)", "5m"),
}


@pytest.mark.process
@pytest.mark.parametrize("kind", HANDLERS_THAT_OUTLAST_A_STOP)
def test_a_stop_is_no_crash_whatever_the_handler_does(node, tmp_path, kind):
    client_class, define, sleep, timeout = HANDLERS_THAT_OUTLAST_A_STOP[kind]
    source = dedent(f"""
        import asyncio, os, time
        from allsource import {client_class}
        from allsource.worker import blocked_loop
        endings = blocked_loop.endings_of_attempts  # slow, as on a busy machine
        blocked_loop.endings_of_attempts = lambda consumer: time.sleep(0.1) or endings(consumer)
        client = {client_class}({node.address!r}, secret=os.environ["ALLSOURCE_SECRET"], timeout_s=60)
        @client.consumer("billing")
        {define} bill(event, context):
            print("billing", flush=True)
            while True:
                {sleep}
    """)
    with (
        node.blocking_client(timeout_s=60) as client,
        started(tmp_path, source, "shop:bill", "--stop-timeout", timeout, secret=node.secret) as process,
    ):
        assert process.stdout.readline() == "billing\n"
        unfinished = client.read_mark(0, attempts_mark("billing"))
        process.terminate()
        ended = attempt_ended(Mark("", unfinished.position, 0)).position
        assert ended != unfinished.position
        wait_until(lambda: client.read_mark(0, attempts_mark("billing")).position == ended)


@pytest.mark.process
def test_a_worker_waits_for_a_slow_record_of_its_stop(tmp_path):
    source = dedent("""
        import threading, time, types
        from allsource.worker import blocked_loop, process
        process.EXIT_S, process.BLOCKED_S, process.LINGER_S = 60, 0, 0
        blocked_loop._record = lambda endings: time.sleep(0.5) or print("recorded", flush=True)
        def run():
            print("running", flush=True)
            threading.Event().wait()
        job = types.SimpleNamespace(run=run, stop=lambda: None)
    """)
    with started(tmp_path, source, "shop:job", "--stop-timeout", "50ms") as process:
        assert process.stdout.readline() == "running\n"
        process.terminate()
        assert process.stdout.readline() == "recorded\n"


@pytest.mark.process
def test_a_member_keeps_its_partition_while_its_blocking_handler_runs(node, tmp_path):
    """A successor would handle the same events beside it."""
    source = dedent(f"""
        import contextlib, os, time
        from allsource import BlockingClient
        client = BlockingClient({node.address!r}, secret=os.environ["ALLSOURCE_SECRET"], timeout_s=60)
        @client.consumer("billing")
        def bill(event, context):
            print("billing", flush=True)
            time.sleep(600)
        @contextlib.contextmanager
        def factory():
            try:
                yield bill
            finally:
                print(client.group("billing").state().partitions[0].member, flush=True)
    """)
    with started(tmp_path, source, "shop:factory", "--stop-timeout", "50ms", secret=node.secret) as process:
        assert process.stdout.readline() == "billing\n"
        process.terminate()
        assert process.stdout.readline() not in ("", "\n", "None\n")


@pytest.mark.process
def test_the_log_outlasts_an_application_that_configures_logging(tmp_path):
    source = """
        import logging.config
        log = logging.getLogger("allsource.relay")
        handlers = {"console": {"class": "logging.StreamHandler"}}
        logging.config.dictConfig({"version": 1, "handlers": handlers, "root": {"handlers": ["console"]}})
        class Job:
            async def run(self): log.error("a row is held")
            def stop(self): pass
        job = Job()
    """
    with started(tmp_path, dedent(source), "shop:job", "--log-format", "json") as process:
        log = process.communicate(timeout=DEADLINE_S)[1]
    assert [line["event"] for line in lines_of(log)].count("a row is held") == 1


@pytest.mark.process
def test_a_blocked_event_loop_does_not_keep_the_process(tmp_path):
    source = """
        import time
        import allsource.worker.process
        allsource.worker.process.EXIT_S = 0.05
        class Blocks:
            async def run(self):
                print("blocking", flush=True)
                while True:  # Python handles a signal that arrives just before a sleep only after it
                    time.sleep(0.05)
            def stop(self): ...
    """
    with started(tmp_path, dedent(source), "shop:Blocks", "--stop-timeout", "50ms") as process:
        assert process.stdout.readline() == "blocking\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 1


@pytest.mark.process
@pytest.mark.parametrize("start", ["ThreadPoolExecutor().submit(hang)", "Thread(target=hang).start()"])
def test_a_thread_of_the_application_does_not_keep_the_process(tmp_path, start):
    source = f"""
        from concurrent.futures import ThreadPoolExecutor
        from threading import Event, Thread
        import allsource.worker.process
        allsource.worker.process.EXIT_S = 0.05
        hang = Event().wait
        class Job:
            async def run(self): {start}
            def stop(self): ...
    """
    with started(tmp_path, dedent(source), "shop:Job") as process:
        log = process.communicate(timeout=DEADLINE_S)[1]
    assert process.returncode == 1
    assert "exiting, because" in log


def test_an_exit_in_a_handler_is_a_failure():
    async def leave():
        raise SystemExit(0)

    class Job:
        async def run(self):
            await asyncio.create_task(leave())

        def stop(self): ...

    assert run_worker([Job()], stop_timeout_s=DEADLINE_S) == 1
