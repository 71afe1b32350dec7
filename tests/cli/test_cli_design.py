"""The conventions of `cli/options.py`, checked for every command, so that a new one must follow them."""

import ast
import json
import os
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest

from allsource.cli import options, output, targets
from allsource.cli.app import cli, run
from allsource.cli.database_rules import ONLY_READ
from allsource.storage.model.printable import pluralize

WITHOUT_A_CLUSTER = {
    "init",
    "compile",
    "config alerts",
    "config dashboard",
    "config secret",
    "drill fill-disks",
    "backup list",
    "backup verify",
    "backup prune",
}
WITHOUT_A_CLUSTER |= {"worker", "rebuild", "outbox list", "outbox retry", "outbox discard"}
WITHOUT_A_CLUSTER |= {"retention suspend"}
PREVIEW_SYNONYMS = {"--plan", "--preview", "--simulate", "--noop", "--no-act", "--what-if", "--check-only"}


def walk(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield f"{path}{name}", command
        if isinstance(command, click.Group):
            yield from walk(command, f"{path}{name} ")


EVERYTHING = dict(walk(cli))
COMMANDS = {path: command for path, command in EVERYTHING.items() if not isinstance(command, click.Group)}
SHORTHANDS = [path for path, command in EVERYTHING.items() if isinstance(command, options.ShorthandGroup)]


def documented_flags(command: click.Command) -> set[str]:
    """The options that the command's help lists."""
    records = (parameter.get_help_record(click.Context(command)) for parameter in command.params)
    return {word.rstrip(",") for record in records if record for word in record[0].split()}


def parse(line: str) -> tuple[click.Command, dict[str, Any]]:
    """The command that a line would run, and its parameters."""
    calls: list[tuple[click.Command, dict[str, Any]]] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(click.Command, "invoke", lambda self, context: calls.append((self, context.params)))
        cli.main(line.split(), standalone_mode=False)
    return calls[-1]


@pytest.fixture(autouse=True)
def _in_a_directory_with_a_config_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.yaml").touch()


@pytest.mark.completeness
def test_the_help_lists_every_command_once_under_a_heading(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    _, _, listing = capsys.readouterr().out.partition("Show this message and exit.\n\n")
    sections = [section.splitlines() for section in listing.split("\n\n")]
    assert all(heading.endswith(":") and 2 <= len(rows) <= 8 for heading, *rows in sections)
    listed = [row.split()[0] for _, *rows in sections for row in rows]
    assert listed == [path for path in EVERYTHING if " " not in path]
    assert "..." not in listing


@pytest.mark.parametrize("path", ["", "status", "groups", "groups reset", "backup", "checkpoint list"])
def test_help_is_also_a_command(path: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*path.split(), "--help"]) == 0
    page = capsys.readouterr().out
    assert run(["help", *path.split(), "--", "ignored"]) == 0
    assert capsys.readouterr().out == page


@pytest.mark.completeness
def test_every_command_that_needs_a_cluster_takes_config() -> None:
    without = {path for path, command in COMMANDS.items() if "--config" not in documented_flags(command)}
    assert without == WITHOUT_A_CLUSTER


@pytest.mark.completeness
def test_every_command_that_asks_has_a_dry_run_and_no_other_preview() -> None:
    flags = {path: documented_flags(command) for path, command in COMMANDS.items()}
    assert [path for path in flags if "--yes" in flags[path] and "--dry-run" not in flags[path]] == []
    assert [path for path in flags if flags[path] & PREVIEW_SYNONYMS] == []


@pytest.mark.completeness
def test_every_prefix_refuses_a_star() -> None:
    prefixes = {
        (path, parameter.type)
        for path, command in COMMANDS.items()
        for parameter in command.params
        if {"prefix", "--prefix"}.intersection(parameter.opts)
        and not path.startswith("retention")  # `set` refuses any star, and `remove` none
    }
    assert {kind for _, kind in prefixes} == {options.PREFIX}
    assert {path for path, _ in prefixes} >= {"streams", "tail", "export", "erase"}


@pytest.mark.parametrize("line", ["streams a*b", "read --tag a*", "erase --label user:*"])
def test_a_star_is_refused_unless_it_is_escaped(line: str) -> None:
    with pytest.raises(click.BadParameter):
        parse(line)
    _, parameters = parse(line.replace("*", r"\*"))
    name = line.split()[-1]
    assert name in parameters.values() or (name,) in parameters.values()


@pytest.mark.parametrize(
    ("earlier", "today"),
    [
        ("cluster apply c.yaml --dry-run", "cluster apply --config c.yaml --dry-run"),
        ("restore . --into c.yaml", "restore . --config c.yaml"),
        ("launch c.yaml", "launch --config c.yaml"),
        ("node c.yaml --id n1", "node --id n1 --config c.yaml"),
        ("verify c.yaml --id n1", "verify --config c.yaml --id n1"),
        ("users add c.yaml ada", "users add ada --config c.yaml"),
        ("users remove c.yaml c.yaml bob", "users remove --config=c.yaml c.yaml bob"),
        ("certs node c.yaml n1 n2", "certs node n1 n2 --config c.yaml"),
        ("backup --full nightly", "backup create nightly --full"),
        ("backup ./status", "backup create ./status"),
        ("backup --config c.yaml -- list", "backup create list --config c.yaml"),
    ],
)
def test_two_spellings_mean_the_same(earlier: str, today: str) -> None:
    assert parse(earlier) == parse(today)


@pytest.mark.parametrize(
    "line", ["checkpoint monday --remove", "checkpoint list --remove", "append s 1 --expected 0"]
)
def test_a_removed_option_is_not_taken_for_another(line: str) -> None:
    with pytest.raises(click.NoSuchOption):
        parse(line)


def test_the_config_file_is_named_once() -> None:
    with pytest.raises(click.UsageError):
        parse("config check c.yaml --config c.yaml")


@pytest.mark.parametrize(
    "line",
    [
        "checkpoint list",
        "checkpoint --config c.yaml list",
        "checkpoint --json --on create list",
        "backup status",
        "backup --timeout=1 status",
    ],
)
def test_a_query_is_a_subcommand_wherever_its_options_stand(line: str) -> None:
    group, *_, word = line.split()
    assert parse(line)[0] is COMMANDS[f"{group} {word}"]


@pytest.mark.parametrize("name", ["monday", "list", "status"])
def test_any_checkpoint_can_be_created_and_removed(name: str) -> None:
    for line in (f"create {name}", f"remove {name}"):
        assert parse(f"checkpoint {line}")[1]["name"] == name


@pytest.mark.parametrize("group", SHORTHANDS)
def test_a_guessed_subcommand_creates_nothing(group: str, capsys: pytest.CaptureFixture[str]) -> None:
    for word in options.QUERY_WORDS | options.ACTION_WORDS:
        if word == "help":
            assert run([group, word]) == 0
        elif f"{group} {word}" not in COMMANDS:
            assert run([group, "--config", "c.yaml", word]) == 2
            assert f"{group} create {word}" in capsys.readouterr().err


def test_no_path_that_a_command_creates_is_named_like_a_query() -> None:
    creating = [
        path
        for path, command in COMMANDS.items()
        for parameter in command.params
        if isinstance(parameter, click.Argument)
        and isinstance(parameter.type, click.Path)
        and not parameter.type.exists
    ]
    assert {"init", "export"} <= set(creating)
    for path in creating:
        for word in options.QUERY_WORDS:
            with pytest.raises(click.BadParameter):
                parse(f"{path} {word}")
            assert Path(word) in parse(f"{path} ./{word}")[1].values()
    assert os.listdir() == ["c.yaml"]


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("status --timeout 500ms", "timeout", 0.5),
        ("drill kill-node --within 500ms", "within_ms", 500),
        ("drill kill-node --within 2s", "within_ms", 2000),
        ("bench --minutes 2h", "minutes", 120),
    ],
)
def test_a_duration_with_a_unit_is_converted_to_the_unit_of_its_option(line, name, value) -> None:
    assert parse(line)[1][name] == pytest.approx(value)


def test_no_message_puts_a_count_before_a_fixed_plural() -> None:
    """`pluralize` words a count, so that no command prints "1 events"."""
    plural = re.compile(r" (deleted |parked )?(events|streams|faults|members|files|days|\w+\(s\))(?![\w/])")
    offenders = [
        f"{path.name}:{text.lineno}"
        for path in Path(options.__file__).parent.rglob("*.py")
        for text in ast.walk(ast.parse(path.read_text()))
        if isinstance(text, ast.JoinedStr)
        for value, after in pairwise(text.values)
        if isinstance(after, ast.Constant) and plural.match(str(after.value))
        if isinstance(value, ast.FormattedValue) and not ast.unparse(value.value).isupper()
    ]
    assert offenders == []
    assert [pluralize(count, "event") for count in (0, 1, 1200)] == ["0 events", "1 event", "1,200 events"]


NO_STORE_CHANGES = ONLY_READ | {
    *(WITHOUT_A_CLUSTER - {"worker", "rebuild"}),
    *(path for path in COMMANDS if path.startswith(("backup", "certs", "config", "namespaces", "users"))),
    *("checkpoint list", "cluster status", "drill lose-nodes", "extract", "top", "verify"),
}
PROCESSES = {"launch", "node", "serve", "worker", "relay"}
"""Their standard error is a log."""
ARGUMENTS = {
    "append": "s 1",
    "bench": "--running",
    "cluster found": "--without n2",
    "groups reset": "g --to start",
    "import": "c.yaml",
    "move": "postgresql://ada:hunter2@/production?host=/nonexistent",
    "restore": ".",
    "truncate": "s --before 1",
    "undelete": ".",
    "unsafe-recover": "--id n1",
    **{path: "--running" for path in COMMANDS if path.startswith("drill")},
}


@pytest.fixture
def beside_production(monkeypatch: pytest.MonkeyPatch) -> None:
    """The default config file is that of another cluster than the variable's."""
    nodes = [{"id": f"n{n}", "host": "127.0.0.1", "port": n, "http_port": 10 + n} for n in (1, 2)]
    settings = {"cluster_name": "production", "secret": "s" * 40, "nodes": nodes}
    Path("allsource.yaml").write_text(json.dumps(settings))
    monkeypatch.setenv("ALLSOURCE_NODE", "127.0.0.1:3")
    monkeypatch.setenv("ALLSOURCE_SECRET", "a-token")
    monkeypatch.setattr("socket.socket.connect", lambda *_: pytest.fail("it connects to an unnamed store"))


def shortest_line(path: str) -> str:
    required = [each for each in COMMANDS[path].params if each.required]
    words = [each.type.choices[0] if isinstance(each.type, click.Choice) else "1" for each in required]
    return f"{path} {ARGUMENTS.get(path, ' '.join(words))}"


# `rebuild` needs an application, so its own tests cover it.
@pytest.mark.parametrize("path", sorted(COMMANDS.keys() - NO_STORE_CHANGES - PROCESSES - {"rebuild"}))
@pytest.mark.usefixtures("beside_production")
def test_a_command_names_the_store_before_it_changes_it(path, monkeypatch, capsys) -> None:
    def note_until_named(text: str) -> None:
        output.note(text)
        if re.match("allsource: using (the )?cluster", text):
            raise click.exceptions.Exit

    monkeypatch.setattr(targets, "note", note_until_named)
    monkeypatch.setattr("allsource.cli.transfer.move.command.require_store", AsyncMock())
    has_node = "--node" in documented_flags(COMMANDS[path])
    status, (out, err) = run(shortest_line(path).split()), capsys.readouterr()
    assert "$ALLSOURCE_NODE" in err
    assert "allsource.yaml" in err
    if not has_node:
        assert status == 2
        monkeypatch.delenv("ALLSOURCE_NODE")
        status, (out, err) = run(shortest_line(path).split()), capsys.readouterr()
    assert (status, out) == (0, ""), err
    assert ("127.0.0.1:3" if has_node else "'production'") in err.splitlines()[-1]
    assert "hunter2" not in err


@pytest.mark.parametrize("line", ["cluster status", "users check"])
@pytest.mark.usefixtures("beside_production")
def test_only_a_default_file_of_another_cluster_is_refused(line, monkeypatch, capsys) -> None:
    with pytest.raises(click.UsageError, match="ALLSOURCE_NODE"):
        parse(line)
    parse("certs node n1")
    parse("config check")
    parse(f"{line} --config allsource.yaml")
    for same in ("127.0.0.1:2", "localhost:2", "127.0.0.1:2,127.0.0.1:3"):  # the last has joined since
        monkeypatch.setenv("ALLSOURCE_NODE", same)
        parse(line)
    assert not capsys.readouterr().err
