"""A node stores an id that the caller gave once, whichever port it came through and whoever leads."""

import re
from uuid import UUID, uuid4

import pytest

from allsource import EventIdConflict, NewEvent, TooLarge
from allsource.node.http.appends import GENERATED
from allsource.storage.model.appends.append import PARTS_MAX
from tests.releases.builds import ROOT
from tests.support.nodes import Nodes, settings_in

pytestmark = pytest.mark.long


async def test_http_checks_the_given_ids_also_after_a_failover(tmp_path):
    nodes = Nodes(settings_in(tmp_path, 3, partitions=1, durability="os", suspicion_timeout_ms=1000))
    a, b, x, n = (str(uuid4()) for _ in range(4))
    generated = [str(uuid4())[: -len(GENERATED)] + GENERATED for _ in range(2)]

    async def post(*ids):
        events = [{"type": "T", "data": 1, **({"id": each} if each else {})} for each in ids]
        path = "/v1/streams/s/events?timeout=30s"
        return (await nodes.http(next(iter(nodes.running)), path, {"events": events}))[0]

    async with nodes:
        stored = [await post(a, b), await post(x), await post(*generated), await post(None, None)]
        assert set(stored) <= {200, 201}
        async with nodes.client() as client:
            await nodes.stop((await client.cluster())["partitions"][0]["owner"])
        assert [await post(*ids) for ids in ([b], [n, x], [None, b], [n, n])] == [409, 409, 409, 400]
        assert await post(a, b) == 200
        async with nodes.client(*nodes.running) as client:
            with pytest.raises(EventIdConflict):
                await client.append("s", NewEvent.json("T", 1, id=UUID(b)))
            with pytest.raises(TooLarge):
                await client.append("s", [NewEvent.json("T", id=uuid4()) for _ in range(PARTS_MAX + 1)])
            assert list(await client.lookup("s", map(UUID, generated))) == [UUID(generated[0])]
            assert (await client.stream_info("s")).current_version == 7


def test_the_typescript_client_marks_its_ids_as_the_node_expects():
    source = (ROOT / "clients/typescript/src/ids.ts").read_text()
    assert re.search(rf"slice\(0, -{len(GENERATED)}\)}}{GENERATED}`", source)
