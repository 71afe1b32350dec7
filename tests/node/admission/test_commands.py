"""Every kind of user runs every command that contacts a cluster, with its token, against a real node."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import click
import pytest

from allsource.cli.app import cli, run
from allsource.cli.targets import SECRET_VARIABLE
from allsource.client import BlockingClient, NewEvent
from allsource.outbox import Outbox
from allsource.storage.model.errors import AccessDenied
from allsource.testing.node import MemoryNode
from tests.node.admission.matrix import COMMANDS, USERS, WITH_FILES_ALONE, Command
from tests.node.users import listed, token_of, write_users
from tests.storage.postgres_server import PostgresServer

FILE = """\
cluster_name: test
cluster_id: {cluster_id}
secret: no node has this one
partitions: 1
nodes:
  - {{id: test, host: 127.0.0.1, port: {port}, http_port: {http_port}}}
  - {{id: joins, host: 127.0.0.1, port: 1, http_port: 2}}
"""
"""A config file as an administrator may have it: the cluster's description without its secrets."""


def leaves(command: click.Command, name: str = "") -> Iterator[tuple[str, click.Command]]:
    """All leaf commands, named by the words that a user types."""
    if not isinstance(command, click.Group):
        yield name, command
        return
    context = click.Context(command)
    for word in command.list_commands(context):
        found = command.get_command(context, word)
        assert found is not None
        yield from leaves(found, f"{name} {word}".strip())


@pytest.mark.completeness
def test_there_is_a_row_for_every_command() -> None:
    known = dict(leaves(cli))
    alone = {name for name in known if name.partition(" ")[0] in WITH_FILES_ALONE} | WITH_FILES_ALONE
    rows = {name for name in known for row in COMMANDS if f"{row.line} ".startswith(f"{name} ")}
    assert rows | alone >= known.keys()
    assert not rows & alone
    takes_a_token = {
        name for name, command in known.items() if any(one.name == "secret_file" for one in command.params)
    }
    assert takes_a_token <= rows


class Shop:
    """A node that knows all the users of the matrix, and the files that the commands need."""

    def __init__(self, node: MemoryNode, folder: Path) -> None:
        self._address = node.address
        with node.blocking_client() as client:
            for stream in ("order-1", "invoice-1", "order-{order-7}"):
                client.append(stream, NewEvent.json("T", 1))
            client.group("billing").pause()
            client.set_retention([{"prefix": "invoice-", "max_age": "30d"}])
            cluster_id = client.cluster()["cluster_id"]
        self._files = {
            word: folder / word for word in ("FILE", "THREE", "ORDERS", "LINES", "NEW", "DEST", "token")
        }
        port, http_port = (int(one.rpartition(":")[2]) for one in (node.address, node.http))
        self._files["FILE"].write_text(
            FILE.format(cluster_id=cluster_id, port=port, http_port=http_port), encoding="utf-8"
        )
        third = "  - {id: third, host: 127.0.0.1, port: 3, http_port: 4}\n"
        self._files["THREE"].write_text(self._files["FILE"].read_text() + third)
        self._files["LINES"].write_text(
            f'{{"id": "{cluster_id}", "stream": "order-9", "type": "T", "data": 1}}\n'
        )
        with closing(sqlite3.connect(folder / "outbox.db")) as database:
            Outbox().create(database)
        self._outbox = f"sqlite:///{folder}/outbox.db"
        assert self.run("reader", "export ORDERS --prefix order-") == 0

    def run(self, user: str, line: str) -> int:
        """Run a command with the user's token, and return its exit status."""
        self._files["NEW"].unlink(missing_ok=True)
        token = token_of(user).text
        self._files["token"].write_text(token)
        words = [str(self._files.get(word, word)) for word in line.split()]
        words = [self._outbox if word == "OUTBOX" else word for word in words]
        if words[0] != "cluster":
            return run([*words, "--node", self._address, "--secret-file", str(self._files["token"])])
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(SECRET_VARIABLE, token)
            return run(words)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    users = write_users(tmp_path / "users.yaml", *(listed(name, grants) for name, grants in USERS.items()))
    with MemoryNode(users_file=users, partitions=1) as node:
        yield Shop(node, tmp_path)


def test_an_unknown_token_is_reported(shop: Shop, capsys: pytest.CaptureFixture[str]) -> None:
    for line, code in (
        ("status", "connection_refused"),
        ("cluster status --config FILE", "unauthorized"),
    ):
        assert shop.run("nobody", line) == 1
        assert f"[{code}]" in capsys.readouterr().err


@pytest.fixture
def row(request: pytest.FixtureRequest) -> Iterator[Command]:
    given = request.param
    if "DATABASE" not in given.line:
        yield given
        return
    with PostgresServer() as server, BlockingClient(server.dsn, timeout_s=60):
        yield given._replace(line=given.line.replace("DATABASE", server.dsn))


@pytest.mark.long
@pytest.mark.parametrize(
    "row",
    [
        pytest.param(row, id=row.line, marks=[pytest.mark.postgres] * ("DATABASE" in row.line))
        for row in COMMANDS
    ],
    indirect=True,
)
def test_a_command_follows_the_matrix(shop: Shop, row: Command, capsys: pytest.CaptureFixture[str]) -> None:
    served, refused = set(), set()
    for user in USERS:
        if row.before:
            shop.run("administrator", row.before)
        capsys.readouterr()
        status = shop.run(user, row.line)
        said = capsys.readouterr()
        if f"[{AccessDenied.code}]" in said.err or f"code={AccessDenied.code}" in said.err:  # or in a log
            assert status == 1
            assert user in said.err
            refused.add(user)
        else:
            assert status == 0 or f"[{row.error}]" in said.err, said
            served.add(user)
    assert served == row.who
