"""Input lines for `allsource import`, and a fixture that runs the transfer commands."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from allsource.cli.app import run
from allsource.testing.node import MemoryNode
from tests.support.store_names import after_store_names

NAMED = ("--stream", "who", "--type", "what")


def with_times(options):
    """These options of an import, with `--new-times` unless one of them keeps the times."""
    keeps_times = any(str(each).split("=")[0] in ("--keep-times", "--time", "--sort") for each in options)
    return options if keeps_times else (*options, "--new-times")


class Commands:
    """Runs commands against one node."""

    def __init__(self, node, directory, capsys):
        self.node, self.file, self._capsys = node, directory / "events", capsys

    def __call__(self, *arguments):
        self.file.with_name("key").write_text(self.node.secret)
        key = ["--secret-file", str(self.file.with_name("key"))]
        status = run([*map(str, arguments), "--node", self.node.address, *key, "--timeout", "60"])
        printed = self._capsys.readouterr()
        return status, printed.out + after_store_names(printed.err)

    def load(self, text, *options):
        self.file.write_bytes(text)
        return self("import", self.file, *with_times(options))

    def pipe(self, text, *options):
        """Like `load`, from an input that can be read only once."""
        os.mkfifo(pipe := self.file.with_name("pipe"))
        with ThreadPoolExecutor(1) as writer:
            writer.submit(pipe.write_bytes, text)
            result = self("import", pipe, *with_times(options))
        pipe.unlink()
        return result

    def events(self, stream="s"):
        with self.node.blocking_client() as client:
            return [event for event in client.scan() if event.stream == stream]

    def data(self, stream="s"):
        return [event.json() for event in self.events(stream)]


@pytest.fixture
def cli(tmp_path, capsys):
    with MemoryNode() as node:
        yield Commands(node, tmp_path, capsys)


def lines(*objects):
    return "".join(json.dumps(one) + "\n" for one in objects).encode()


def event(data, stream="s", **more):
    return {"stream": stream, "type": "T", "data": data, **more}


def remove(cli, operation, *arguments):
    with cli.node.blocking_client() as client:
        getattr(client, operation)("s", *arguments)


def refused(cli, text, *options):
    """The message of an import that must fail without a write."""
    with cli.node.blocking_client() as client:
        before = list(client.scan())
        status, printed = cli.load(text, *options)
        assert (status, list(client.scan())) == (1, before), printed
    return printed
