"""The command line's entry point: every failure is one line and an exit status, never a traceback."""

import errno
import gc
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import click
import pytest

from allsource.cli import app, main
from allsource.cli.events.basic import events_of_lines
from allsource.cli.targets import DEFAULT_CONFIG, find_target
from allsource.config.load import load_settings
from allsource.storage.files import atomic
from allsource.storage.model.errors import InvalidRequest, NoMajority
from tests.support.small_disks import SmallDisks

CONFIG = Path(__file__).parents[2] / DEFAULT_CONFIG


@pytest.fixture
def failing(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """A command line whose commands can be replaced by ones that fail."""
    monkeypatch.delenv(app.TRACEBACK_VARIABLE, raising=False)
    return monkeypatch


def fails_with(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    @click.command()
    def broken() -> None:
        raise error

    monkeypatch.setattr(app.cli, "get_command", lambda ctx, name: broken)


@pytest.mark.parametrize(
    ("error", "status", "line"),
    [
        (NoMajority("two of three are down"), 1, "allsource: two of three are down [no_majority]"),
        (InvalidRequest("there is no partition 99"), 2, "allsource: there is no partition 99 [invalid]"),
        (OSError(5, "Input/output error"), 1, "allsource: [Errno 5] Input/output error"),
        (click.UsageError("which cluster?"), 2, "allsource: which cluster?"),
        (click.ClickException("not today"), 1, "allsource: not today"),
    ],
)
def test_an_error_is_one_line_and_a_status(
    failing: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: Exception,
    status: int,
    line: str,
) -> None:
    fails_with(failing, error)
    assert app.run(["status"]) == status
    said = capsys.readouterr()
    assert (said.out, said.err) == ("", line + "\n")


def test_a_bug_is_one_line_and_says_how_to_get_details(
    failing: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fails_with(failing, RuntimeError("a\nb"))
    assert app.run(["status"]) == app.DEFECT
    (line,) = capsys.readouterr().err.splitlines()
    assert "RuntimeError: a b" in line
    assert app.TRACEBACK_VARIABLE in line


def test_the_traceback_of_a_bug_is_available(failing: pytest.MonkeyPatch) -> None:
    fails_with(failing, RuntimeError("boom"))
    failing.setenv(app.TRACEBACK_VARIABLE, "1")
    with pytest.raises(RuntimeError, match="boom"):
        app.run(["status"])


@pytest.mark.parametrize("error", [KeyboardInterrupt(), click.Abort()])
def test_an_interruption_is_silent(
    failing: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: BaseException
) -> None:
    fails_with(failing, error)
    assert app.run(["status"]) == app.INTERRUPTED
    assert capsys.readouterr().err.strip() == ""


@pytest.mark.completeness
def test_every_command_exists_and_explains_itself(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["--help"]) == 0
    page = capsys.readouterr().out
    for name in app._COMMANDS:
        assert app.run([name, "--help"]) == 0
        assert len(capsys.readouterr().out.splitlines()) > 3
        assert f"  {name} " in page


@pytest.mark.completeness
def test_the_list_of_commands_has_the_first_sentence_of_each() -> None:
    for commands in app._SECTIONS.values():
        for name, (_, sentence) in commands.items():
            assert sentence == app._load(name).get_short_help_str(200)


@pytest.mark.process
@pytest.mark.parametrize(
    ("commands", "unused"),
    [
        (["--help"], {"aiohttp", "allsource.client", "asyncio"}),
        (app._SECTIONS["Write and read events"], {"aiohttp", "asyncpg", "rich", "rocksdict", "structlog"}),
    ],
    ids=["help", "events and groups"],
)
def test_a_command_imports_only_what_it_uses(commands: Iterable[str], unused: set[str]) -> None:
    program = (
        "import sys; from allsource.cli.app import run;"
        " assert not any(run([name, '--help']) for name in sys.argv[1:]); print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program, *commands], text=True).splitlines()[-1]
    assert {"click", *unused} & set(loaded.split()) == {"click"}


def test_a_command_runs_with_the_garbage_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is paused during the imports. A worker or a node would otherwise leak."""
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setattr(sys, "argv", ["allsource", "status"])
    monkeypatch.setattr(app, "run", lambda _: int(gc.isenabled()))
    with pytest.raises(SystemExit, match="1"):
        main()


def test_no_arguments_show_the_help_and_fail(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run([]) == app.USAGE
    assert "Usage: allsource" in capsys.readouterr().err


def test_main_exits_with_the_status() -> None:
    with pytest.raises(SystemExit) as exit_:
        main(["no-such-command"])
    assert exit_.value.code == app.USAGE


def test_config_check_prints_the_settings_in_force(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["config", "check", str(CONFIG)]) == 0
    said = capsys.readouterr().out
    assert "cluster_name: three-nodes" in said
    assert "heartbeat_interval: 100ms" in said


def test_config_check_reports_all_errors_at_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "faulty.yaml"
    file.write_text("cluster_name: x\nsecret: long-enough\nhartbeat: 3\npartitions: none\nnodes: []\n")
    assert app.run(["config", "check", str(file)]) == app.USAGE
    told = capsys.readouterr().err
    assert "hartbeat" in told
    assert "partitions" in told

    assert app.run(["config", "check", str(file), "--json"]) == app.USAGE
    found = json.loads(capsys.readouterr().out)
    assert found["ok"] is False
    assert {3, 4} <= {fault["line"] for fault in found["faults"]}


def test_config_check_rejects_an_invalid_dsn(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "c.yaml"
    head = (
        "cluster_name: x\nsecret: long-enough\nnodes: [{id: n1, host: 127.0.0.1, port: 1, http_port: 2}]\n"
    )
    for dsn, says in (
        ("nonsense://me:hunter2@x", "line 4: storage.dsn: found 23 characters; allowed: postgresql://"),
        ("postgresql://me:hunter2@db/x?schema=pg_mine", "storage.dsn: n1: 'pg_mine' cannot be a schema"),
        (f"postgresql://me:hunter2@db/x?schema={'s' * 61}", "cannot be a schema: 1 to 63 bytes"),
    ):
        file.write_text(f"{head}storage: {{backend: postgres, dsn: '{dsn}'}}\n")
        assert app.run(["config", "check", str(file)]) == app.USAGE
        told = capsys.readouterr().err
        assert says in told
        assert "hunter2" not in told


@pytest.mark.parametrize(("free_mib", "warns"), [(1000, True), (2048, False)])
def test_config_check_warns_of_a_store_that_lacks_its_working_space(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, free_mib, warns
) -> None:
    file, data = tmp_path / "c.yaml", tmp_path / "data"
    node = f"{{id: n1, host: 127.0.0.1, port: 1, http_port: 2, data_dir: {data}}}"
    file.write_text(f"cluster_name: x\nsecret: long-enough\nnodes: [{node}]\n")
    (data / "db").mkdir(parents=True)
    with (data / "db" / "000001.sst").open("wb") as table:
        table.truncate(20 << 30)  # sparse
    SmallDisks(monkeypatch).leave(data, free_mib << 20)
    assert app.run(["config", "check", str(file)]) == 0
    assert ("n1 needs up to 1792 MiB" in capsys.readouterr().err) == warns


def test_config_check_counts_tables_that_are_large_for_their_disk(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file, data = tmp_path / "c.yaml", tmp_path / "data"
    node = f"{{id: n1, host: 127.0.0.1, port: 1, http_port: 2, data_dir: {data}}}"
    file.write_text(f"cluster_name: x\nsecret: long-enough\nnodes: [{node}]\n")
    (data / "db").mkdir(parents=True)
    for name in ("1.sst", "2.sst", "3.sst", "4.log"):
        with (data / "db" / name).open("wb") as table:
            table.truncate(64 << 20)  # sparse
    SmallDisks(monkeypatch).leave(data, 176 << 20)
    assert app.run(["config", "check", str(file)]) == 0
    assert "n1 needs up to 283 MiB" in capsys.readouterr().err


def test_config_check_warns_of_valid_but_unusual_settings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "c.yaml"
    nodes = "".join(f"  - {{id: n{i}, host: 10.0.0.{i}, port: 1, http_port: 2}}\n" for i in (1, 2, 3))
    storage = "storage: {backend: postgres, dsn: 'postgresql://db/x'}\n"
    file.write_text(f"cluster_name: x\nsecret: long-enough\ninsecure: true\n{storage}nodes:\n{nodes}")
    file.chmod(0o644)
    assert app.run(["config", "check", str(file)]) == 0
    told = capsys.readouterr()
    assert "one PostgreSQL server" in told.out.splitlines()[0]
    assert f"chmod 600 {file}" in told.err
    assert "INSECURE: nothing is encrypted" in told.err
    assert app.run(["config", "check", str(file), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["ok"]
    assert len(found["warnings"]) == 3


def test_config_check_reads_users_and_certificates_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, users, cert = tmp_path / "c.yaml", tmp_path / "users.yaml", tmp_path / "n1.pem"
    head = (
        "cluster_name: x\nsecret: long-enough\nnodes: [{id: n1, host: 127.0.0.1, port: 1, http_port: 2}]\n"
    )
    tls = "tls: {cert: '{node}.pem', key: '{node}.pem', peer_ca: '{node}.pem'}\n"
    file.write_text(f"{head}auth: {{users_file: users.yaml}}\n{tls}")
    assert app.run(["config", "check", str(file)]) == 0
    told = capsys.readouterr().err
    assert f"cannot be read on this machine: auth.users_file ({users}), tls." in told
    assert f" ({cert})\n" in told
    users.write_text("- nme: orders\n")
    cert.write_text("no certificate")
    assert app.run(["config", "check", str(file)]) == app.USAGE
    told = capsys.readouterr().err
    assert "did you mean name?" in told
    assert "tls: n1: the certificates cannot be used" in told


def test_a_secret_can_be_made(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert [app.run(["config", "secret"]) for _ in range(2)] == [0, 0]
    one, other = capsys.readouterr().out.split()
    assert one != other
    assert len(one) == 43


def test_a_node_missing_from_the_file_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["node", str(CONFIG), "--id", "n9"]) == app.USAGE
    assert "it has n1, n2, n3" in capsys.readouterr().err


def test_the_client_secret_can_be_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It is the secret that commands read from a config file. Clients must not get the cluster secret."""
    file = tmp_path / "derived.yaml"
    text = CONFIG.read_text()
    line = next(line for line in text.splitlines() if line.startswith("client_secret:"))
    file.write_text(text.replace(line, ""))
    for config in (CONFIG, file):
        assert app.run(["config", "client-secret", str(config)]) == 0
        shown = capsys.readouterr().out.strip()
        assert shown == find_target(config, (), None, 1.0).secret
        assert shown != load_settings(config).secret
    assert len(shown) == 64


def test_a_file_gives_all_addresses_and_the_secret() -> None:
    target = find_target(CONFIG, (), None, 2.0)
    assert len(target.addresses) == 3
    assert target.secret
    assert target.cluster_id
    assert target.timeout_s == 2.0


def test_the_node_option_overrides_the_addresses_of_a_file() -> None:
    assert find_target(CONFIG, ("h:1",), None, 1.0).addresses == ("h:1",)


def test_the_secret_comes_from_a_file_or_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)
    with pytest.raises(click.UsageError, match="secret"):
        find_target(None, ("h:1",), None, 1.0)
    file = tmp_path / "secret"
    file.write_text("from-a-file\n")
    assert find_target(None, ("h:1",), file, 1.0).secret == "from-a-file"
    monkeypatch.setenv("ALLSOURCE_SECRET", "from-outside")
    assert find_target(None, ("h:1",), None, 1.0).secret == "from-outside"
    assert find_target(None, ("h:1",), None, 1.0).cluster_id == ""


@pytest.mark.parametrize(("content", "why"), [(b"\n", "it is empty"), (b"\xff\xfd", "it is not UTF-8")])
def test_a_file_without_a_secret_is_rejected(tmp_path: Path, content: bytes, why: str) -> None:
    """Falling back to the secret in the config file could grant more rights."""
    file = tmp_path / "token"
    file.write_bytes(content)
    with pytest.raises(click.UsageError, match=why):
        find_target(CONFIG, (), file, 1.0)


@pytest.mark.parametrize(
    ("content", "says"),
    [(b" " * (2 << 20), "too large"), ('{"other": 1}'.encode("utf-16"), "KeyError('results')")],
    ids=["large", "utf-16"],
)
def test_a_baseline_file_is_read_like_other_text_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: bytes, says: str
) -> None:
    file = tmp_path / "before.json"
    file.write_bytes(content)
    assert app.run(["bench", "--config", str(CONFIG), "--against", str(file)]) == app.USAGE
    assert says in capsys.readouterr().err


def test_an_invalid_baseline_file_is_a_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "before.json"
    file.write_bytes(b"\xff\xfe{")
    assert app.run(["bench", "--config", str(CONFIG), "--against", str(file)]) == app.USAGE
    assert "is not what `allsource bench --json` prints" in capsys.readouterr().err


def test_binary_is_suggested_only_where_it_helps(capsys: pytest.CaptureFixture[str]) -> None:
    """--binary applies only to DATA. Metadata that is not JSON is rejected with it too."""
    for given, helps in ((["x"], True), (["1", "--metadata", "x"], False)):
        assert app.run(["append", "s", *given, "--config", str(CONFIG)]) == app.USAGE
        told = capsys.readouterr().err
        assert 'needs quotes: "text"' in told
        assert ("--binary" in told) is helps


def test_the_default_config_is_the_example_in_the_current_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(CONFIG.parents[1])
    assert len(find_target(None, (), None, 1.0).addresses) == 3
    monkeypatch.chdir(tmp_path)
    with pytest.raises(click.UsageError, match="--config FILE"):
        find_target(None, (), None, 1.0)


@pytest.mark.parametrize("option", ["drill kill-node --within", "bench --seconds", "status --timeout"])
def test_nan_is_rejected_as_a_time(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run([*option.split(), "nan"]) == 2
    assert re.search("nan'? is not a (number|duration)", capsys.readouterr().err)


def test_lines_may_begin_with_a_byte_order_mark() -> None:
    (event,) = events_of_lines('{"type": "T", "data": 1}\r\n'.encode("utf-8-sig"))
    assert (event.type, event.data) == ("T", b"1")


def test_a_full_disk_is_reported_with_the_file(
    failing: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    failing.setattr(atomic, "fsync", full)
    with pytest.raises(OSError, match="users") as failure:
        atomic.put(atomic.NewFile(tmp_path / "users.yaml", b"", 0o600))
    fails_with(failing, failure.value)
    assert app.run(["status"]) == 1
    assert all(map(capsys.readouterr().err.__contains__, (str(tmp_path / "users.yaml"), "free")))
