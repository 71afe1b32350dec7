"""Erasures and imports continue in a store of release 0.4, which archived no erasures, and exported no ids
of deleted events."""

import pytest

from tests.releases.stores import config_in, running, status_of, succeed

pytestmark = pytest.mark.long

NAMED = ["--stream", "who", "--type", "what"]
DATED = [*NAMED, "--time", "at", "--time-format", "%Y-%j"]


@pytest.fixture
def erasures(case):
    """A node and its export `old.jsonl`. `sign-ins` has 2003 events, and its odd versions below 2000 are
    erased. `truncated` has lost the first of two. `timed` has an event and a cancelled timer of `ada`."""
    return case("0.4-erasures")


async def test_the_upgraded_store_takes_further_erasures(erasures):
    async with running(config := config_in(erasures)) as (_, client):
        await client.erase("sign-ins", [2001])  # more ranges than one record holds
        await client.erase("sign-ins", [2003])
        assert [each.erased async for each in client.stream("sign-ins")] == [True, False] * 1001 + [True]
        assert (await client.erase_by_label(["ada"])).events == 1
        await succeed("scavenge", "--wait", "--config", config)


async def test_an_export_without_the_ids_of_deleted_events_is_imported(erasures, capsys):
    async with running(config := config_in(erasures / "new", cluster_name="other")) as (_, client):
        for _ in range(2):
            await succeed(
                "import", erasures / "old.jsonl", "--new-times", "--config", config, "--timeout", 60
            )
            assert "left out" not in capsys.readouterr().err
        assert [each.version async for each in client.stream("truncated")] == [2]
        assert (await client.stream_info("sign-ins")).current_version == 2003


async def test_other_options_store_no_row_twice(case, tmp_path):
    """The release has imported the days 100 and 101 with the options `DATED`."""
    config = config_in(case("0.4-import"), partitions=3)

    async def load(days, *options):
        rows = (f'{{"who": "s", "what": "T", "at": "2024-{day}", "data": 0}}\n' for day in days)
        (file := tmp_path / "rows").write_text("".join(rows))
        return await status_of("import", file, "--config", config, "--timeout", 60, *options)

    async with running(config) as (_, client):
        assert await load(range(100, 102), *NAMED) == 1
        assert await load(range(100, 103), *DATED) == 0
        assert await load(range(200, 202), *DATED, "--new-times", "--new-events") == 0
        assert await load(range(200, 202), *NAMED) == 1
        assert (await client.stream_info("s")).current_version == 5
