"""The background build of `scripts/launch`, with stand-ins for the compiler and the cluster."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.checkout import Checkout

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="only Linux builds")]

SLOW = 'sleep 200 & echo $! >>"$0.compilers"; wait'
ANNOUNCED = "in the background"


class Launches:
    """Runs `scripts/launch` on source that is not compiled. Each cluster runs until its input is closed."""

    def __init__(self, root: Path) -> None:
        self.checkout = Checkout(root)
        self.python = self.checkout.python()
        self.checkout.launch(self.python)
        (root / ".venv/bin/allsource").write_text("#!/bin/sh\necho started\nexec cat\n")
        self.pending = self.checkout.log.with_suffix(".pending")
        self.pending.write_text("digest")
        self.started: list[subprocess.Popen[str]] = []

    def compile_with(self, commands: str) -> None:
        script = f'#!/bin/sh\nnice >>"$0.runs"\n{commands}\n'
        (self.checkout.root / "scripts/compile").write_text(script)

    def recorded(self, what: str) -> list[str]:
        path = self.checkout.root / f"scripts/compile.{what}"
        return path.read_text().split() if path.exists() else []

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        launch = subprocess.Popen(
            [self.checkout.root / "scripts/launch", *arguments],
            env={"PATH": os.environ["PATH"], **variables},
            cwd=self.checkout.root,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        self.started.append(launch)
        assert launch.stdout.readline() == "started\n"
        return launch

    def processes(self) -> set[int]:
        """The running processes that a launch started, itself included."""
        found = set()
        for link in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # it has ended, or belongs to another user
                if (link / "cwd").readlink() == self.checkout.root:
                    found.add(int(link.name))
        return found


def program_of(pid: int) -> str:
    return Path(os.path.realpath(f"/proc/{pid}/exe")).name


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture
def launches(tmp_path: Path) -> Iterator[Launches]:
    launches = Launches(tmp_path.resolve() / "checkout with a space")
    yield launches
    for launch in launches.started:
        with launch:
            launch.kill()
    until(lambda: not launches.processes())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_the_build_ends_with_launch_and_the_next_launch_repeats_it(launches, send, number):
    launches.compile_with(SLOW)
    launch = launches.start()
    until(lambda: launches.recorded("compilers"))
    assert int(launches.recorded("compilers")[0]) in launches.processes()
    send(launch.pid, number)
    until(lambda: not launches.processes())
    launches.start()
    until(lambda: launches.recorded("runs") == ["19", "19"])


def test_a_finished_build_leaves_only_launch_and_is_not_repeated(launches):
    launches.compile_with(f'rm "{launches.pending}"')
    launch = launches.start()
    until(lambda: not launches.pending.exists() and launches.processes() == {launch.pid})
    assert ANNOUNCED in launch.communicate()[1]
    assert launches.start().communicate()[1] == ""


def test_a_second_launch_builds_only_after_the_first_has_ended(launches):
    launches.compile_with(SLOW)
    first = launches.start()
    until(lambda: launches.recorded("compilers"))
    launches.start()
    until(lambda: "flock" in map(program_of, launches.processes()))
    assert len(launches.recorded("runs")) == 1
    first.communicate()
    until(lambda: len(launches.recorded("compilers")) == 2)


def test_a_failed_build_is_repeated_only_for_other_source(launches):
    launches.compile_with("echo the reason; exit 1")
    launch = launches.start()
    until(lambda: launches.recorded("runs") and launches.processes() == {launch.pid})
    log = launches.checkout.root / "build/compile/log"
    assert log.read_text() == "the reason\n"

    told = launches.start().communicate()[1]
    assert str(log) in told
    assert ANNOUNCED not in told
    launches.pending.write_text("other digest")
    launches.start()
    until(lambda: len(launches.recorded("runs")) == 2)


@pytest.mark.parametrize(("arguments", "switch"), [([], "0"), (["--help"], "")])
def test_the_build_can_be_turned_off(launches, arguments, switch):
    launches.compile_with(SLOW)
    launch = launches.start(*arguments, ALLSOURCE_BACKGROUND_BUILD=switch)
    assert launches.processes() == {launch.pid}
    assert launch.communicate()[1] == ""
