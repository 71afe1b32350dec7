"""The supervisor of `allsource launch`, with small scripts as children, and its displays."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from aiohttp import web
from msgspec import structs

from allsource.cli.control.processes import NodeProcess, until
from allsource.cli.control.status import ClusterStatus
from allsource.cli.launch import supervisor as supervising
from allsource.cli.launch.lines import (
    JsonDisplay,
    PlainDisplay,
    all_exited_message,
    exit_message,
    unlaunched,
    welcome,
)
from allsource.cli.launch.overview import ChildState
from allsource.cli.launch.supervisor import FAILURES_MAX, Child, Supervisor
from allsource.cli.launch.table import Sampler
from allsource.cli.launch.watch import Unlaunched, watch
from allsource.cli.targets import DEFAULT_CONFIG
from allsource.cli.web import PLAIN
from allsource.config.load import load_settings
from allsource.config.schema import AuthSettings, StorageSettings
from allsource.config.sign_in import is_sign_in_token
from allsource.config.version import VERSION
from allsource.node.replica.exit import EXIT_LEFT, EXIT_SYNC_FAILED
from tests.support.status import with_states

CONFIG = Path(__file__).parents[2] / DEFAULT_CONFIG
IDS = ("n1", "n2", "n3")
TIMEOUT_S = 60.0

GOOD = "import time; print('up', flush=True); time.sleep(100)"
DEAF = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {GOOD}"
BROKEN = "import sys; print('[info ] trying'); print('allsource: n1: the port is taken'); sys.exit(69)"


@dataclass
class RecordingDisplay:
    """A display that records what it is shown."""

    seen: list[tuple[object, ...]] = field(default_factory=list)

    def started(self, child: Child) -> None:
        self.seen.append(("started", child.id))

    def said(self, child: Child, line: str) -> None:
        self.seen.append(("said", child.id, line))

    def ended(self, child: Child, again_in_s: float | None) -> None:
        self.seen.append(("ended", child.id, child.exit_status, again_in_s))

    def ready(self, seconds: float, nodes: Sequence[str]) -> None:
        self.seen.append(("ready", *nodes))

    def advise(self, line: str) -> None:
        self.seen.append(("advised", line))

    def stopping(self) -> None:
        self.seen.append(("stopping",))


def child(code: str, name: str = "n1") -> Child:
    node = NodeProcess(name, [sys.executable, "-c", code], output=subprocess.PIPE)
    return Child(node, "127.0.0.1:7101", "http://127.0.0.1:8101")


async def while_running(
    supervisor: Supervisor,
    witness: RecordingDisplay,
    seen: list[tuple[object, ...]],
    then: Callable[[], None],
) -> int:
    """Run the supervisor until all of this is seen, then perform an action, and return its status."""
    running = asyncio.create_task(supervisor.run())
    for one in seen:
        await until(lambda one=one: one in witness.seen or running.done(), TIMEOUT_S, f"not seen: {one}")
    then()
    async with asyncio.timeout(TIMEOUT_S):
        return await running


@pytest.mark.process
async def test_child_output_is_forwarded_and_stop_is_graceful() -> None:
    witness, children = RecordingDisplay(), [child(GOOD, "n1"), child(GOOD, "n2")]
    supervisor = Supervisor(children, witness, restart=False)
    both = [("said", "n1", "up"), ("said", "n2", "up")]
    assert await while_running(supervisor, witness, both, supervisor.stop) == 0
    assert witness.seen[-1] == ("stopping",)
    assert [one.exit_status for one in children] == [-15, -15]
    assert not any(one.is_up for one in children)


@pytest.mark.process
async def test_a_second_stop_does_not_wait() -> None:
    witness, deaf = RecordingDisplay(), child(DEAF)
    supervisor = Supervisor([deaf], witness, restart=False)

    def stop_twice() -> None:
        supervisor.stop()
        supervisor.stop()

    assert await while_running(supervisor, witness, [("said", "n1", "up")], stop_twice) == 0
    assert deaf.exit_status == -9


@pytest.mark.process
async def test_the_launch_exits_with_the_reason_when_no_node_can_start() -> None:
    witness, children = RecordingDisplay(), [child(BROKEN, "n1"), child(BROKEN, "n2")]
    async with asyncio.timeout(TIMEOUT_S):
        assert await Supervisor(children, witness, restart=False).run() == 1
    assert ("ended", "n1", 69, None) in witness.seen
    assert ("ended", "n2", 69, None) in witness.seen
    assert children[0].last_warning == "allsource: n1: the port is taken"
    assert all_exited_message(children) == "no node could be started"


@pytest.mark.process
async def test_a_child_that_always_fails_is_abandoned_after_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Guards against announcing a restart ("again in 0.5 s") just before the launch exits."""
    monkeypatch.setattr(supervising, "_BACKOFF_FIRST_S", 0.01)
    monkeypatch.setattr(supervising, "_BACKOFF_MAX_S", 0.02)
    witness, broken = RecordingDisplay(), child(BROKEN)
    async with asyncio.timeout(TIMEOUT_S):
        assert await Supervisor([broken], witness, restart=True).run() == 1
    waits = [one[3] for one in witness.seen if one[0] == "ended"]
    assert waits == [0.01, 0.02, 0.02, 0.02, None]
    assert (broken.starts, broken.is_given_up) == (5, True)


@pytest.mark.process
@pytest.mark.parametrize("status", [EXIT_LEFT, EXIT_SYNC_FAILED])
async def test_a_child_that_needs_an_operator_is_abandoned_at_once(
    status: int, capsys: pytest.CaptureFixture[str]
) -> None:
    witness, gone = RecordingDisplay(), child(f"raise SystemExit({status})")
    async with asyncio.timeout(TIMEOUT_S):
        assert await Supervisor([gone], witness, restart=True).run() == 1
    assert witness.seen[-1] == ("ended", "n1", status, None)
    PlainDisplay(load_settings(CONFIG), CONFIG).ended(gone, None)
    assert f"n1 ended with status {status}; it is not started again\n" in capsys.readouterr().err


def test_a_kill_does_not_count_as_a_failure() -> None:
    one = child(GOOD)
    for status, lived_s, failures in (
        (69, 1.0, 1),
        (70, 1.0, 2),
        (-9, 1.0, 0),
        (70, 1.0, 1),
        (70, 31.0, 0),
    ):
        one.exit_status = status
        one.has_ended(lived_s)
        assert one.failures == failures


@pytest.mark.process
async def test_a_killed_child_is_always_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervising, "_BACKOFF_FIRST_S", 0.01)
    monkeypatch.setattr(supervising, "_BACKOFF_MAX_S", 0.02)
    witness, killed = RecordingDisplay(), child("import os; os.kill(os.getpid(), 9)")
    supervisor = Supervisor([killed], witness, restart=True)

    def more_than_failures_are_forgiven() -> bool:
        return len([one for one in witness.seen if one[0] == "ended"]) > FAILURES_MAX

    running = asyncio.create_task(supervisor.run())
    await until(more_than_failures_are_forgiven, TIMEOUT_S, "many deaths")
    supervisor.stop()
    async with asyncio.timeout(TIMEOUT_S):
        assert await running == 0
    waits = [one[3] for one in witness.seen if one[0] == "ended"]
    assert waits[:3] == [0.01, 0.02, 0.02]
    assert None not in waits


@pytest.mark.process
async def test_others_continue_when_one_exits_and_is_not_restarted() -> None:
    witness, children = RecordingDisplay(), [child(BROKEN, "n1"), child(GOOD, "n2")]
    supervisor = Supervisor(children, witness, restart=False)
    alive: list[bool] = []

    def stop() -> None:
        alive.append(children[1].is_up)
        supervisor.stop()

    assert await while_running(supervisor, witness, [("ended", "n1", 69, None)], stop) == 0
    assert alive == [True]


@pytest.mark.process
async def test_warnings_are_kept_and_long_lines_are_split() -> None:
    code = (
        "print('2026-01-01T00:00:00Z [warning  ] disk is slow'); print('[info ] fine');"
        "print('x' * 200_000, flush=True); print('last')"
    )
    witness, talker = RecordingDisplay(), child(code)
    async with asyncio.timeout(TIMEOUT_S):
        await Supervisor([talker], witness, restart=False).run()
    lines = [one[2] for one in witness.seen if one[0] == "said"]
    assert lines[:2] == ["2026-01-01T00:00:00Z [warning  ] disk is slow", "[info ] fine"]
    assert "".join(map(str, lines[2:-1])) == "x" * 200_000
    assert lines[-1] == "last"
    assert talker.last_warning == "last"  # it exited on its own: its last line is the likeliest cause


@pytest.mark.process
async def test_a_killed_child_reports_the_signal_not_its_old_output() -> None:
    code = "import os; print('[warning ] long ago', flush=True); os.kill(os.getpid(), 9)"
    killed = child(code)
    async with asyncio.timeout(TIMEOUT_S):
        await Supervisor([killed], RecordingDisplay(), restart=False).run()
    assert killed.last_warning == "killed by signal 9"


@contextlib.asynccontextmanager
async def answering(node: str, pid: int, asked: list[str], founding_id: str = "") -> AsyncIterator[str]:
    """Serve a fake HTTP API that reports ready, and give its address. `asked` grows with each response."""

    async def ready(_: web.Request) -> web.Response:
        return web.json_response({"status": "ready"})

    async def cluster(_: web.Request) -> web.Response:
        asked.append(node)
        named = dict.fromkeys(("cluster", "storage", "durability", "durability_means"), "x")
        named["founding_id"] = founding_id
        addresses = dict.fromkeys(("address", "http_address"), "127.0.0.1:1")
        one = {"id": node, "state": "up", "yields": False, "damaged": [], "incarnation": 1, **addresses}
        own = {"node": node, "pid": pid, "version": VERSION}
        return web.json_response(with_states({**own, "nodes": [one], **named}))

    app = web.Application()
    app.router.add_get("/health/ready", ready)
    app.router.add_get("/v1/cluster", cluster)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@pytest.mark.process
async def test_a_member_that_the_file_does_not_list_is_polled_until_it_leaves() -> None:
    one = child("pass")
    await Supervisor([one], RecordingDisplay(), restart=False).run()
    async with answering("n4", 44, []) as url:
        up = {"state": "up", "yields": False, "damaged": (), "incarnation": 1, "address": "a"}
        members = [
            {"id": one.id, **up, "http_address": "h"},
            {"id": "n4", **up, "http_address": url.removeprefix("http://")},
        ]
        facts = dict.fromkeys(("cluster", "storage", "durability", "durability_means"), "x")
        view = {**facts, "node": one.id, "pid": 1, "nodes": members, "map_version": 2}
        one.status = ClusterStatus.read(with_states(view))
        others = Unlaunched([one], PLAIN)
        watching = asyncio.create_task(others.watch())
        await until(lambda: any(sample.is_ready for sample in others.samples), TIMEOUT_S, "n4 to be seen")
        assert [(node.id, node.pid) for node in Sampler([one], others).overview().nodes[1:]] == [("n4", 44)]
        one.status = structs.replace(one.status, nodes=one.status.nodes[:1], map_version=3)
        await until(lambda: not others.samples, TIMEOUT_S, "n4 to leave")
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)


@pytest.mark.process
@pytest.mark.parametrize(("node", "is_by_hand"), [("n1", True), ("n2", False)])
async def test_a_node_that_was_started_by_hand_is_seen(node: str, is_by_hand: bool) -> None:
    """The launch also polls nodes that are not its children. A response from a different node is
    ignored."""
    one = child("pass")
    async with asyncio.timeout(TIMEOUT_S):
        await Supervisor([one], RecordingDisplay(), restart=False).run()
    asked: list[str] = []
    async with answering(node, os.getpid(), asked) as one.http_url:
        watching = asyncio.create_task(watch([one], RecordingDisplay(), PLAIN, CONFIG))
        if is_by_hand:
            await until(lambda: one.is_by_hand, TIMEOUT_S, "the stranger to be seen")
            assert one.is_ready
        else:
            await until(lambda: len(asked) > 2, TIMEOUT_S, "several answers")
            assert one.status is None
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
    assert (one.state, one.was_live) == (ChildState.ENDED, False)


@pytest.mark.process
async def test_a_launch_is_ready_without_the_removed_nodes() -> None:
    witness, here, gone = (
        RecordingDisplay(),
        child(GOOD, "n1"),
        child(f"raise SystemExit({EXIT_LEFT})", "n2"),
    )
    running = asyncio.create_task(Supervisor([here, gone], witness, restart=True).run())
    await until(lambda: gone.has_left and here.is_up, TIMEOUT_S, "n2 to end")
    async with answering("n1", here.node.pid, []) as here.http_url:
        watching = asyncio.create_task(watch([here, gone], witness, PLAIN, CONFIG))
        await until(lambda: ("ready", "n1") in witness.seen, TIMEOUT_S, "the launch to be ready")
        for task in (watching, running):
            task.cancel()
        await asyncio.gather(watching, running, return_exceptions=True)


@pytest.mark.process
async def test_a_launch_of_two_clusters_is_reported_and_not_ready() -> None:
    witness, one, other = RecordingDisplay(), child(GOOD, "n1"), child(GOOD, "n2")
    running = asyncio.create_task(Supervisor([one, other], witness, restart=True).run())
    await until(lambda: one.is_up and other.is_up, TIMEOUT_S, "both to start")
    asked: list[str] = []
    async with (
        answering("n1", one.node.pid, asked, "first") as one.http_url,
        answering("n2", other.node.pid, asked, "second") as other.http_url,
    ):
        watching = asyncio.create_task(watch([one, other], witness, PLAIN, CONFIG))
        await until(lambda: len(asked) > 4, TIMEOUT_S, "several answers")
        for task in (watching, running):
            task.cancel()
        await asyncio.gather(watching, running, return_exceptions=True)
    ((kind, advice),) = [seen for seen in witness.seen if seen[0] in ("ready", "advised")]
    assert (kind, "wrong_cluster" in str(advice)) == ("advised", True)


def test_plain_lines_name_the_node_and_what_to_try(capsys: pytest.CaptureFixture[str]) -> None:
    display = PlainDisplay(load_settings(CONFIG), CONFIG)
    one = child(BROKEN)
    one.exit_status, one.last_words = 69, "allsource: n1: the port is taken"
    display.said(one, "hello")
    display.said(one, one.last_words)
    display.ended(one, 0.5)
    one.failures = FAILURES_MAX
    display.ended(one, None)
    display.ready(1.25, IDS)
    display.stopping()
    said = capsys.readouterr()
    assert said.out.splitlines()[0] == "n1 | hello"
    assert (
        "curl http://127.0.0.1:8101/v1/streams/hello/events -H content-type:application/json -d '{"
        in said.out
    )
    assert "is ready after 1.2 s: 3 nodes, 32 partitions" in said.out
    assert said.out.count("the port is taken") == 0, "why it ended is said once, with its end"
    assert said.err.splitlines() == [
        "allsource: n1 ended with status 69: the port is taken; it is started again in 0.5 s",
        "allsource: n1 ended with status 69: the port is taken; given up after 5 failed starts in a row",
    ]


def test_a_launch_names_the_console_unless_it_is_off() -> None:
    settings = load_settings(CONFIG)
    off = replace(settings, http=replace(settings.http, console=False))
    assert any(line.endswith(" http://127.0.0.1:8101/ui/") for line in welcome(settings, CONFIG, 1.0, IDS))
    assert not any("/ui/" in line for line in welcome(off, CONFIG, 1.0, IDS))


def test_a_launch_explains_in_memory_storage() -> None:
    settings = load_settings(CONFIG)
    in_memory = replace(settings, storage=StorageSettings(backend="memory"))
    assert welcome(in_memory, CONFIG, 1.0, IDS)[-1].startswith("memory: a node loses its data")
    assert not any("gone" in line for line in welcome(settings, CONFIG, 1.0, IDS))


def test_suggested_requests_include_a_token_when_there_are_users() -> None:
    settings = load_settings(CONFIG)
    known = replace(settings, auth=AuthSettings("users.yaml"))
    for one, expected in ((settings, 0), (known, 3)):
        assert sum("authorization: Bearer" in line for line in welcome(one, CONFIG, 1.0, IDS)) == expected


def test_the_console_link_signs_in_only_in_a_terminal(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    settings = replace(load_settings(CONFIG), auth=AuthSettings())

    def signs_in(output: Path | int) -> bool:
        with open(output, "w") as file, monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", file)
            text = "\n".join(welcome(settings, CONFIG, 1.0, IDS))
        assert settings.secret not in text
        if "token=" not in text:
            assert f"config console-link {CONFIG}" in text
            return False
        return is_sign_in_token(text.partition("/ui/#token=")[2], settings.secret, time.time())

    for (reading, writing), is_terminal in ((os.pipe(), False), (os.openpty(), True)):
        with open(reading):
            assert signs_in(writing) == is_terminal
    assert not signs_in(tmp_path / "launch.log")


def test_suggested_commands_can_be_typed_as_shown(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A user of scripts/launch has no `allsource` on the PATH."""

    def hint() -> str:
        (line,) = [one for one in welcome(load_settings(CONFIG), CONFIG, 1.0, IDS) if " status " in one]
        return line.split()[0]

    program = tmp_path / "bin" / "allsource"
    program.parent.mkdir()
    program.touch(mode=0o755)
    monkeypatch.setattr(sys, "executable", str(program.with_name("python")))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert hint() == str(program)
    monkeypatch.chdir(tmp_path)
    assert hint() == "bin/allsource"
    monkeypatch.setenv("PATH", str(program.parent))
    assert hint() == "allsource"


def test_suggested_member_commands_name_the_config_file() -> None:
    """Without the file, the command would apply to `config/three-nodes.yaml`."""
    file, here = Path("my clusters/one.yaml"), child("")
    nodes = [
        {"id": f"n{i}", "state": "up", "yields": False, "damaged": [], "incarnation": 1} for i in (1, 4)
    ]
    addresses = {"address": "127.0.0.1:7101", "http_address": "127.0.0.1:8101"}
    facts = dict.fromkeys(("node", "cluster", "storage", "durability", "durability_means"), "x")
    here.status = ClusterStatus.read(
        with_states({**facts, "pid": 1, "nodes": [{**node, **addresses} for node in nodes]})
    )
    assert unlaunched([here], file).endswith("cluster remove n4 --config 'my clusters/one.yaml'")
    (hint,) = [one for one in welcome(load_settings(CONFIG), file, 1.0, IDS) if " status " in one]
    assert hint.endswith("status --config 'my clusters/one.yaml'")


def test_json_lines_carry_the_same_information(capsys: pytest.CaptureFixture[str]) -> None:
    display = JsonDisplay(load_settings(CONFIG))
    one = child(BROKEN)
    one.exit_status, one.last_words = -9, "last"
    display.said(one, "hello")
    display.ended(one, None)
    display.ready(1.2, IDS)
    display.stopping()
    told = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [one["happened"] for one in told] == ["said", "ended", "ready", "stopping"]
    assert (told[1]["node"], told[1]["status"], told[1]["again_in_s"]) == ("n1", -9, None)


def test_exit_statuses_are_described_in_words() -> None:
    one = child(BROKEN)
    one.exit_status = -9
    assert exit_message(one) == "was killed by signal 9"
    one.exit_status, one.last_words = 74, "a sync failed"
    assert exit_message(one) == "ended with status 74: a sync failed"
    one.has_ended(1.0)
    assert exit_message(one) == "ended with status 74: a sync failed"
    one.has_ended(1.0)
    assert exit_message(one) == "ended with status 74 again", "the reason is told once"
    one.last_words = "the port is taken"
    one.has_ended(1.0)
    assert exit_message(one) == "ended with status 74: the port is taken"
