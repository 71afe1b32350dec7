"""A worker leaves the application's logging, signals and child processes working."""

import asyncio
import json
import logging
import math
import signal
import subprocess
import sys
from logging.handlers import MemoryHandler
from textwrap import dedent

import pytest
import structlog

from allsource.client import Backoff, NewEvent
from allsource.testing.node import MemoryNode
from allsource.worker import process, run_worker
from tests.waiting import DEADLINE_S


def run(function, **options):
    """Run a function as a worker's only job."""
    job = type("Job", (), {"run": staticmethod(function), "stop": lambda _: None})()
    return run_worker([job], stop_timeout_s=DEADLINE_S, **options)


@pytest.fixture
def root():
    """The root logger of a program that has not configured it."""
    root = logging.getLogger()
    handlers, level = root.handlers, root.level
    root.handlers = []
    yield root
    for handler in set(root.handlers) - set(handlers):
        handler.close()
    root.handlers = handlers
    root.setLevel(level)


def test_structlog_and_standard_error_stay_as_they_are(capsys):
    structlog.configure(processors=[lambda _, __, line: f"masked {line['event']}"])
    before = structlog.get_config(), sys.stderr

    def job():
        assert (structlog.get_config(), sys.stderr) == before
        with structlog.contextvars.bound_contextvars(password="hunter2"):
            structlog.get_logger().info("login")
            logging.getLogger("shop").info("welcome")

    assert run(job) == 0
    out, err = capsys.readouterr()
    assert (out, structlog.get_config()) == ("masked login\n", before[0])
    assert "worker stopped" in err
    assert "welcome" in err
    assert "masked" not in err
    assert "hunter2" not in err


class Masks(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("hunter2", "***")


@pytest.mark.parametrize("by", ["formatter", "filter"])
@pytest.mark.parametrize("place", ["stderr", "file"])
def test_no_record_bypasses_a_handler_that_masks(root, capsys, tmp_path, by, place):
    path = tmp_path / "log"
    path.touch()
    handler = logging.StreamHandler() if place == "stderr" else logging.FileHandler(path)
    if by == "formatter":
        handler.setFormatter(Masks())
    else:
        handler.addFilter(lambda record: "hunter2" not in record.getMessage())
    root.addHandler(handler)

    def job():
        logging.getLogger("shop").warning("password %s", "hunter2")
        logging.getLogger("shop").warning("welcome")
        logging.getLogger("allsource.relay").warning("a row is held")

    assert run(job) == 0
    err = capsys.readouterr().err
    everything = err + path.read_text()
    assert (everything.count("hunter2"), everything.count("welcome"), err.count("a row is held")) == (
        0,
        1,
        1,
    )


def log_as(*loggers):
    assert run(lambda: [logging.getLogger(name).warning(f"{name} has hunter2") for name in loggers]) == 0


def test_a_plain_console_gets_everything_beside_a_handler_with_a_filter(root, capsys):
    mail = logging.NullHandler(logging.ERROR)
    mail.addFilter(lambda record: True)
    root.handlers += [logging.StreamHandler(), mail]
    log_as("shop")
    assert capsys.readouterr().err.count("shop has") == 1


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_the_applications_records_bypass_no_mask_on_stdout_or_behind_a_handler(root, capsys, is_forwarded):
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(Masks())
    root.addHandler(MemoryHandler(1, target=handler) if is_forwarded else handler)
    log_as("shop", "allsource.consumer")
    out, err = capsys.readouterr()
    assert (out.count("***"), "shop has" in err) == (2, False)
    assert ("allsource.consumer has" in err) == is_forwarded, "the handler behind it might drop a failure"


def test_a_plain_console_for_errors_gets_no_warning_that_a_handler_masks(root, capsys):
    masking, console = logging.NullHandler(), logging.StreamHandler()
    masking.setFormatter(Masks())
    console.setLevel(logging.ERROR)
    root.handlers += [masking, console]
    log_as("shop")
    assert "hunter2" not in capsys.readouterr().err


def test_a_record_of_ours_is_printed_if_the_applications_handler_rejects_it(root, capsys):
    handler = logging.StreamHandler()
    handler.addFilter(logging.Filter("shop"))
    root.addHandler(handler)
    log_as("allsource.consumer")
    assert capsys.readouterr().err.count("allsource.consumer has") == 1


def test_a_target_can_call_basic_config(root, capsys, tmp_path):
    class Job:
        def __init__(self):
            logging.getLogger("shop").info("importing")
            logging.basicConfig(filename=tmp_path / "log", level=logging.DEBUG)

        def run(self):
            logging.getLogger("shop").debug("a detail")
            logging.getLogger("shop").info("welcome")

        def stop(self): ...

    root.handlers.clear()  # pytest has added its own
    assert run_worker([Job], log_format="json", stop_timeout_s=DEADLINE_S) == 0
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [line["event"] for line in lines if line.get("logger") == "shop"] == ["importing", "welcome"]
    assert "a detail" in (tmp_path / "log").read_text()


@pytest.mark.parametrize("log_format", ["console", "json"])
def test_a_parked_event_has_its_whole_traceback_without_variables(capsys, log_format):
    def look_up_price(card):
        raise LookupError("x" * 20_000 + " no such plan")

    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as client:
        client.append("order-1", [NewEvent.json("Ordered", "4111-1111")])
        client.append("order-2", NewEvent.json("Stop"))

        @client.consumer("g", retry=Backoff(1), poison="park")
        def bill(event, context):
            return bill.stop() if event.type == "Stop" else look_up_price(event.json())

        assert run_worker([bill], log_format=log_format, stop_timeout_s=DEADLINE_S) == 0
    err = capsys.readouterr().err
    assert "look_up_price" in err
    assert "4111-1111" not in err
    if log_format == "json":
        (error,) = [each for line in err.splitlines() for each in json.loads(line).get("exception", ())]
        assert error["frames"][-1]["name"] == "look_up_price"


@pytest.fixture
def hangup(monkeypatch):
    """Sets the handler of SIGHUP, which the test runner may have inherited as ignored."""
    monkeypatch.setattr(process, "LINGER_S", 0)
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield lambda handler: signal.signal(signal.SIGHUP, handler)
    signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize(
    ("names", "same_stop_s", "status"),
    [("TERM TERM", math.inf, 0), ("INT TERM", math.inf, 0), ("HUP HUP", 0, 0), ("TERM INT", 0, 1)],
)
def test_only_a_later_signal_cancels_the_work(hangup, monkeypatch, names, same_stop_s, status):
    monkeypatch.setattr(process, "SAME_STOP_S", same_stop_s)
    first, second = (signal.Signals[f"SIG{name}"] for name in names.split())

    class Job:
        stopping = asyncio.Event()
        stop = stopping.set

        async def run(self):
            assert callable(signal.getsignal(first))
            signal.raise_signal(first)
            await self.stopping.wait()
            signal.raise_signal(second)
            await asyncio.sleep(DEADLINE_S if status else 0.05)

    assert run_worker([Job()], stop_timeout_s=2 * DEADLINE_S) == status


@pytest.mark.parametrize("handler", [signal.SIG_IGN, print], ids=["nohup", "own"])
def test_a_hangup_that_is_ignored_or_handled_stays_so(hangup, handler):
    hangup(handler)
    seen = []
    assert run(lambda: seen.append(signal.getsignal(signal.SIGHUP))) == 0
    assert seen == [handler]


@pytest.mark.process
def test_forked_children_log_and_can_be_terminated_and_a_late_copy_of_a_signal_is_harmless(tmp_path):
    source = """
        import logging, multiprocessing, os, signal, sys, time
        from allsource.worker import process, run_worker

        def fail():
            logging.getLogger("pdf").warning("no font")
            raise ValueError("too " + "wide")

        def forked(target, *args):
            child = multiprocessing.get_context("fork").Process(target=target, args=args, daemon=True)
            child.start()
            return child

        class Job:
            def run(self):
                forked(fail).join()
                for number in (signal.SIGTERM, signal.SIGHUP) * 3:
                    child = forked(time.sleep, 30)
                    os.kill(child.pid, number)  # at once, while the child may still have our handlers
                    child.join()
                    assert child.exitcode == -number
                assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
                os.kill(os.getpid(), signal.SIGTERM)

            def stop(self): ...

        def linger(seconds):
            print(seconds > 0)
            signal.raise_signal(signal.SIGTERM)

        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        process.LINGER_S = 600
        process.time = type("Time", (), {"monotonic": time.monotonic, "sleep": linger})
        sys.exit(run_worker([Job]))
    """
    command = [sys.executable, "-c", dedent(source)]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr
    assert "no font" in done.stderr
    assert "too wide" in done.stderr
