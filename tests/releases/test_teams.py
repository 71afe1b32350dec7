"""A node keeps what a release has stored about a namespace and its erasure (`programs/write_team.py`)."""

import asyncio
import json
from uuid import UUID

import pytest

from allsource import EventIdConflict, NewEvent
from allsource.cli.control.cluster import write_config
from allsource.storage.model.cleanup.namespace_sizes import LABEL_BYTES
from tests.releases.builds import WITH_NAMESPACES
from tests.releases.stores import CLUSTERS, SETTINGS, config_with_namespace, outcome_of, running, unpack
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.parametrize("commit", WITH_NAMESPACES)]


async def test_the_size_the_receipt_the_own_ids_and_the_labels_of_timers_are_kept(commit, tmp_path):
    recorded = json.loads(unpack(commit, "team.json", tmp_path).read_text())
    config = config_with_namespace(unpack(commit, "team", tmp_path))
    async with running(config) as (_, client), asyncio.timeout(DEADLINE_S):
        while (shop := (await client.cluster())["namespaces"][0])["counting"]:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        labels = [label async for event in client.scan(prefix="shop-") for label in event.labels]
        assert labels
        # 0.13 did not count them. Each event has a given id, and so is a part with labels.
        assert shop["size_bytes"] == recorded["size_bytes"] + sum(
            LABEL_BYTES + len(each) for each in labels
        )
        receipt = await client.erasure_receipt(recorded["erasure"]["receipt"]["id"])
        assert [copy.kind for copy in receipt.copies if copy.problem] == ["checkpoint"]
        timers = [(timer.stream, timer.labels) async for timer in client.scan_timers()]
        assert timers == [("shop-order-2", ("customer:2",))]
        with pytest.raises(EventIdConflict):  # the second id of its append
            await client.append("shop-order-2", NewEvent.json("Other", id=UUID(int=22)))


async def test_a_checkpoint_knows_of_a_later_erasure(commit, tmp_path):
    checkpoint = unpack(commit, "team/a/checkpoints/backup", tmp_path)
    config = write_config(tmp_path, CLUSTERS[1], **SETTINGS | {"cluster_name": "restored"})
    refused = await outcome_of("restore", checkpoint, "--into", config)
    assert (refused.returncode, "--undelete" in refused.stderr) == (2, True), refused.stderr
