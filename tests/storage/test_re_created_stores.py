"""A cursor is valid in the store that gave it, and in no store that replaces it."""

import shutil
from contextlib import aclosing

import pytest

from allsource import open_repository
from allsource.storage.model.errors import HistoryChanged
from allsource.storage.model.events import NewEvent
from allsource.storage.postgres.driver import connect, quoted


@pytest.fixture(params=["memory", "rocksdb", pytest.param("postgres", marks=pytest.mark.postgres)])
def address(request, tmp_path):
    local = {"memory": "memory://", "rocksdb": f"rocksdb://{tmp_path}/store"}
    return local.get(request.param) or request.getfixturevalue("postgres_url")


async def append_and_follow(events, count, **selection):
    """Append `count` events. Return the version of the first delivered event, and the cursor after it."""
    await events.append("order{t}", [NewEvent.json("T", number) for number in range(count)])
    async with events.subscribe(**selection) as subscription, aclosing(aiter(subscription)) as delivered:
        return (await anext(delivered)).version, subscription.cursor


@pytest.mark.parametrize("selection", [{}, {"stream": "order{t}"}, {"tag": "t"}])
async def test_a_re_created_store_rejects_the_cursors_of_the_old_one(address, selection, tmp_path):
    async with open_repository(address) as events:
        _, cursor = await append_and_follow(events, 1, **selection)
    if address != "memory://":
        async with open_repository(address) as events:
            assert (await append_and_follow(events, 1, **selection, after=cursor))[0] == 2
    if address.startswith("postgres"):
        connection = await connect(events.target)
        await connection.execute(f"DROP SCHEMA {quoted(events.target.schema)} CASCADE")
        await connection.close()
    shutil.rmtree(tmp_path / "store", ignore_errors=True)
    async with open_repository(address) as events:
        with pytest.raises(HistoryChanged):
            await append_and_follow(events, 3, **selection, after=cursor)
