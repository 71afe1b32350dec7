"""In-process nodes between which tests export and import."""

import asyncio
import json
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest

from allsource import BlockingClient, NewEvent, NotFound, StreamDeleted, open_repository
from allsource.cli.app import run
from allsource.client.client import without_maintenance
from allsource.storage.model.answers import removals_of
from allsource.testing.node import MemoryNode
from tests.node.users import listed, token_of, write_users
from tests.support.imports import with_times
from tests.support.store_names import after_store_names
from tests.support.stores import Database, set_partition_count


class Node(MemoryNode):
    """A node with a deduplication window of the test's choice."""

    window_ms = 86_400_000

    def _settings(self):
        settings = super()._settings()
        return replace(
            settings, scavenge=replace(settings.scavenge, deduplication_window_ms=self.window_ms)
        )


class Cluster:
    """A node, a client, and the commands with one file."""

    def __init__(self, node, client, directory, capsys):
        self.node, self.db, self.file, self._capsys = node, client, directory / "events", capsys
        self.user = ""

    def _credentials(self):
        key = self.file.with_name("key")
        key.write_text(token_of(self.user).text if self.user else self.node.secret)
        return "--secret-file", str(key)

    def run(self, *arguments):
        options = ["--node", self.node.address, *self._credentials(), "--timeout", "60"]
        status = run([*map(str, arguments), *options])
        printed = self._capsys.readouterr()
        return status, (printed.out + after_store_names(printed.err)).strip()

    def export(self, *options):
        status, printed = self.run("export", self.file, *options)
        assert status == 0, printed
        return printed

    def load(self, *options, status=0):
        actual, printed = self.run("import", self.file, *with_times(options))
        assert actual == status, printed
        return printed

    def add(self, stream, *numbers):
        self.db.append(stream, [NewEvent.json("T", number) for number in numbers])

    def data(self, stream):
        return {event.version: event.json() for event in self.db.stream(stream)}

    def state(self, stream):
        """Everything that a reader can learn of a stream, except times and positions."""
        try:
            info = self.db.stream_info(stream)
        except StreamDeleted:
            return "forever"
        except NotFound as error:
            return error.details.get("deleted_at")
        events = [(event.version, event.id, event.data) for event in self.db.stream(stream)]
        return info.current_version, removals_of(info), events

    def verify(self):
        storage = self.node._node.parts.storage
        return self.node._thread.wait(_faults(storage))

    def lines(self):
        return [json.loads(line) for line in self.file.read_text().splitlines()]

    def write(self, lines):
        self.file.write_text("".join(json.dumps(one, separators=(",", ":")) + "\n" for one in lines))


class _InDatabase(Cluster):
    def _credentials(self):
        return ()

    def verify(self):
        async def with_gaps():
            async with open_repository(self.node.address) as events:
                streams = [info.stream for info in await events.list_streams(limit=None)]
                return [stream for stream in streams if not await events.verify_gapless(stream)]

        return asyncio.run(with_gaps())


class _IdleDatabase(Database):
    def client(self, **options):
        return without_maintenance(super().client(**options))


@contextmanager
def in_database(url, tmp_path, capsys, partitions=2):
    """A `Cluster` in a database or a directory, whose clients fire no timers."""
    with pytest.MonkeyPatch.context() as patch:
        set_partition_count(patch, partitions)
        client = BlockingClient(url, timeout_s=60)
        without_maintenance(client._target)
        with client:
            yield _InDatabase(_IdleDatabase(url), client, tmp_path, capsys)


async def _faults(storage):
    return [fault for partition in range(storage.partition_count) for fault in storage.verify(partition)]


@contextmanager
def starting(tmp_path, capsys):
    """A function that starts a `Cluster`. All of them stop when the block ends."""
    with ExitStack() as nodes:

        def start(partitions=2, window_ms=Node.window_ms, **users):
            entries = [listed(name, grants) for name, grants in users.items()]
            users_file = write_users(tmp_path / "users.yaml", *entries) if users else ""
            node = Node(partitions=partitions, users_file=users_file)
            node.window_ms = window_ms
            nodes.enter_context(node)
            return Cluster(node, nodes.enter_context(node.blocking_client()), tmp_path, capsys)

        yield start
