"""Runs the commands that edit a users file."""

from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.node.admission.file import read_users
from allsource.node.admission.users import User
from tests.support.nodes import free_ports

HEAD = "cluster_name: shop\nsecret: long enough\n"


class Shop:
    """A config file, and the commands that manage its users."""

    def __init__(self, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.file = folder / "cluster.yaml"
        self.folder = folder
        self._capsys = capsys
        ports = free_ports(4)  # the commands look whether a node is running
        self._nodes = "nodes:\n" + "".join(
            f"  - {{id: {node}, host: 127.0.0.1, port: {ports.pop()}, http_port: {ports.pop()}}}\n"
            for node in ("n1", "n2")
        )
        self.name("users.yaml")

    def name(self, users_file: str) -> None:
        """Set the path of the users file."""
        auth = f"auth: {{users_file: '{users_file}'}}\n" if users_file else ""
        self.file.write_text(f"{HEAD}{auth}{self._nodes}")

    def users(self, command: str, *arguments: str, status: int = 0) -> tuple[str, str]:
        """The standard output and standard error of `allsource users COMMAND FILE ...`."""
        return self.run("users", command, *arguments, status=status)

    def run(self, group: str, command: str, *arguments: str, status: int = 0) -> tuple[str, str]:
        ended = run([group, command, str(self.file), *arguments])
        said = self._capsys.readouterr()
        assert ended == status, said
        return said.out.strip(), said.err

    def known(self, file: str = "users.yaml") -> list[User]:
        return list(read_users(self.folder / file))
