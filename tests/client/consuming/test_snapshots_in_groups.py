"""A group gets snapshots only if it selects them, and its lag counts what it gets."""

import pytest

from allsource import NewEvent
from allsource.storage.model.stream_names.snapshots import SNAPSHOT, stream_of_snapshots
from allsource.testing import allsource_node

__all__ = ["allsource_node"]

USUAL, SCOPED = (stream_of_snapshots("shop-1", "State", is_scoped=is_scoped) for is_scoped in (False, True))
OF_THE_LIBRARY, TOPIC = "{Bank/snapshots}/1", "eventsourcing.domain:Snapshot"
OWN = {"shop-1": SNAPSHOT, "snapshots-of-disks": SNAPSHOT, "{vm/snapshots}/1": "DiskSnapshot"}
"""An application's events that only look like snapshots."""


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [*OWN]),
        ({"prefix": "s", "ordered": True}, ["shop-1", "snapshots-of-disks"]),
        ({"types": [SNAPSHOT, TOPIC]}, ["shop-1", "snapshots-of-disks", USUAL, OF_THE_LIBRARY]),
        ({"prefix": ["snapshots-", "{Bank"]}, ["snapshots-of-disks", USUAL]),
        ({"prefix": "{Bank/snapshots}"}, [OF_THE_LIBRARY]),
    ],
)
async def test_a_group_gets_only_the_snapshots_that_it_selects(allsource_node, options, expected):
    handled = []
    async with allsource_node.client(timeout_s=60) as client:

        @client.consumer("g", **options)
        async def handle(event, context):
            handled.append(event.stream)

        async with allsource_node.working(handle) as app:
            await app.settle()
        for stream, type_ in (OWN | {USUAL: SNAPSHOT, SCOPED: SNAPSHOT, OF_THE_LIBRARY: TOPIC}).items():
            await client.append(stream, NewEvent.json(type_))
        assert (await client.group("g").state()).lag == len(expected)
        async with allsource_node.working(handle) as app:
            await app.settle()
        assert sorted(handled) == sorted(expected)
        assert (await client.group("g").state()).lag == 0
