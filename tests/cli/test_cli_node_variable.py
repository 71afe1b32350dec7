"""Which store a command selects while `ALLSOURCE_NODE` is set."""

from pathlib import Path

import click
import pytest

from allsource.cli import targets
from allsource.cli.app import run

PASSWORD = "hunter2"
DATABASE = f"postgresql://ada:{PASSWORD}@/shop?host=/nonexistent"
EXAMPLE = Path(__file__).resolve().parents[2] / "config/two-nodes.yaml"
CLUSTER = ("127.0.0.1:7201", "127.0.0.1:7202")


@pytest.fixture
def select(tmp_path, monkeypatch, capsys):
    """Runs a command beside a config file until it has a target. Returns that, and whether it warned."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ALLSOURCE_SECRET", "a-token")
    Path("allsource.yaml").write_text(EXAMPLE.read_text())
    Path("token").write_text("a-token")
    find_target, found = targets.find_target, []

    def find_and_exit(*arguments):
        found.append(find_target(*arguments))
        raise click.exceptions.Exit

    async def accept(url):
        pass

    monkeypatch.setattr(targets, "find_target", find_and_exit)
    monkeypatch.setattr("allsource.cli.transfer.move.command.require_store", accept)

    def call(value, line="status"):
        monkeypatch.setenv("ALLSOURCE_NODE", value)
        status, printed = run(line.split()), capsys.readouterr()
        assert (status, printed.out) == (0, ""), printed.err
        assert PASSWORD not in printed.err
        return found.pop(), "ALLSOURCE_NODE" in printed.err

    return call


@pytest.mark.parametrize(
    ("value", "line", "addresses", "warns"),
    [
        ("", "status", CLUSTER, False),
        (DATABASE, "groups list", (DATABASE,), True),
        ("user=ada host=a,b", "status", ("user=ada host=a,b",), True),
        ("postgres:1, [::1]:2", "backup status", ("postgres:1", "[::1]:2"), True),
        # The options win.
        (DATABASE, "status --config allsource.yaml", CLUSTER, False),
        ("n1", "status --node a:1", ("a:1",), False),
        ("", "status --node a:1,b:2 --node c:3", ("a:1", "b:2", "c:3"), False),
        ("", "status --node postgresql://a:1,b:2/shop", ("postgresql://a:1,b:2/shop",), False),
        # The variable names the source.
        (DATABASE, f"move {DATABASE}", CLUSTER, False),
    ],
)
def test_a_command_warns_when_it_chooses_between_variable_and_file(select, value, line, addresses, warns):
    target, has_warned = select(value, line)
    assert (target.addresses, has_warned) == (addresses, warns)


@pytest.mark.parametrize(
    ("value", "line"),
    [
        # These need a cluster.
        (DATABASE, "backup backups"),
        (DATABASE, "checkpoint list"),
        (DATABASE, "status --secret-file token"),
        # These are no addresses.
        ("n1", "delete order-1 --yes"),
        ("n1", f"move {DATABASE}"),
        (",", "status"),
        ("role=primary", "status"),
        ("http://localhost:8101", "status"),
        (f"postgress://ada:{PASSWORD}@db/shop", "status"),
    ],
)
def test_a_command_refuses_a_variable_that_it_cannot_use(select, monkeypatch, capsys, value, line):
    monkeypatch.setenv("ALLSOURCE_NODE", value)
    assert run(line.split()) == 2
    printed = capsys.readouterr().err
    assert "ALLSOURCE_NODE" in printed
    assert PASSWORD not in printed
    assert select(value, f"{line} --config allsource.yaml")[0].addresses == CLUSTER


def test_a_key_without_its_certificate_is_refused(select):
    assert run(["status", "--key", "token"]) == 2


def test_a_node_of_the_config_file_keeps_the_settings_of_that_file(select):
    assert select(CLUSTER[1]) == select("", f"status --config allsource.yaml --node {CLUSTER[1]}")


@pytest.mark.parametrize(
    ("text", "warns"), [(None, False), ("log: {format: json}", False), ("nodes: 7", True)]
)
def test_a_database_needs_no_valid_config_file(select, text, warns):
    Path("allsource.yaml").unlink()
    if text:
        Path("allsource.yaml").write_text(text)
    target, has_warned = select(DATABASE)
    assert (target.database, has_warned) == (DATABASE, warns)


@pytest.mark.parametrize(
    "value", [f"{DATABASE}#", f"{DATABASE}&port=x", f"host=/nonexistent password='{PASSWORD}"]
)
def test_an_invalid_connection_string_fails_without_its_password(monkeypatch, capsys, value):
    monkeypatch.setenv("ALLSOURCE_NODE", value)
    assert run(["status"]) == 1
    assert PASSWORD not in "".join(capsys.readouterr())
