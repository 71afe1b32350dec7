"""The decisions on a database that depend on marks: kept ids and receipts."""

from uuid import UUID

import pytest

from allsource import BlockingClient, NewEvent, WrongExpectedVersion
from allsource.cli.app import run
from allsource.storage.model.appends.append import AppendPart, AppendRequest
from allsource.storage.model.appends.receipts import Receipt, ReceiptKey
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.partition import partition_of
from tests.support.imports import event, lines
from tests.support.postgres import sql
from tests.support.store_repository import StoreRepository


def command(url, *words):
    assert run([*map(str, words), "--node", url, "--timeout", "60"]) == 0


def end_the_window(url):
    sql(url, "UPDATE deleted_parts SET deleted_us = 1")


@pytest.fixture
def nightly(tmp_path):
    def load(url, numbers, *options):
        """Import the rows, and return the data of their stream."""
        (file := tmp_path / "rows").write_bytes(lines(*[event(n, id=str(UUID(int=n))) for n in numbers]))
        command(url, "import", file, "--skip-deleted", "--assume-new=*", *options)
        with BlockingClient(url, timeout_s=60) as client:
            return [each.json() for each in client.stream("s")]

    return load


def test_no_import_brings_a_deleted_row_back(postgres_url, postgres_schemas, nightly, tmp_path):
    nightly(postgres_url, [1, 2, 3])
    nightly(postgres_url, [4], "--forget-ids")
    command(postgres_url, "delete", "s", "--yes")
    end_the_window(postgres_url)
    assert nightly(postgres_url, [2, 5]) == [5]
    command(postgres_url, "scavenge")
    with BlockingClient(postgres_url, timeout_s=60) as client:
        assert client.lookup("s", [UUID(int=1)]) == {}
        client.append("s", NewEvent.json("Other", "reused", id=UUID(int=1)))
    assert nightly(postgres_url, [2, 3, 4]) == [5, "reused", 4]

    command(postgres_url, "export", tmp_path / "export")
    command(copy := next(postgres_schemas), "import", tmp_path / "export", "--keep-ids", "--new-times")
    end_the_window(copy)
    command(copy, "scavenge")
    assert nightly(copy, [2, 3, 6]) == [5, "reused", 4, 6]


async def test_a_request_gets_the_rejection_in_its_receipt(postgres_url):
    key, partition = ReceiptKey(ring=1, key=2, content=3), partition_of("s", 32)
    values = key.key, key.content, *Receipt.of(WrongExpectedVersion("s", 0, 7)), 1
    async with StoreRepository(postgres_url) as store:
        for name, value in zip([*key.marks(0), key.ring_mark], values, strict=True):
            await store.fetch("INSERT INTO marks VALUES ($1, $2, $3, 1, 1)", partition, name, value)
        part = AppendPart("s", 0, pack_events([NewEvent.json("T")], compress=False))
        with pytest.raises(WrongExpectedVersion):
            await store.appended(AppendRequest((part,), receipt=key), partition)


def test_undeleting_leaves_events_erased_after_the_window(postgres_url, tmp_path):
    with BlockingClient(postgres_url, timeout_s=60) as client:
        for stream in "ab":
            client.append(stream, [NewEvent.json("T", number) for number in (1, 2, 3)])
        command(postgres_url, "export", tmp_path / "export")
        client.erase("a")
        client.delete("a")
        client.erase("b", [1])
        client.erase("b", [2])
        client.truncate("b", before=4)
        end_the_window(postgres_url)
        command(postgres_url, "scavenge")
        command(postgres_url, "export", tmp_path / "export")
        command(postgres_url, "import", tmp_path / "export", "--undelete")
        assert [(each.stream, each.data) for each in client.scan() if each.type == "T" and each.data] == [
            ("b", b"3")
        ]


@pytest.mark.parametrize("removal", [("truncate", "s", "--before", 3), ("delete", "s")], ids=str)
@pytest.mark.parametrize("first", ["--keep-ids", "--forget-ids"])
def test_a_row_is_new_if_its_stream_began_with_kept_ids(postgres_url, nightly, tmp_path, removal, first):
    nightly(postgres_url, [1, 2, 3], first)
    command(postgres_url, *removal, "--yes")
    end_the_window(postgres_url)
    command(postgres_url, "scavenge")
    (file := tmp_path / "later").write_bytes(lines(*[event(n, id=str(UUID(int=n))) for n in (3, 4)]))
    status = run(["import", str(file), "--skip-deleted", "--node", postgres_url, "--timeout", "60"])
    with BlockingClient(postgres_url, timeout_s=60) as client:
        is_stored = any(each.data == b"4" for each in client.scan())
    assert (status, is_stored) == ((0, True) if first == "--keep-ids" else (1, False))
