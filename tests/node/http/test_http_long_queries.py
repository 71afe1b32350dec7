"""Queries within the limits that are too long for a URL."""

import json

import aiohttp
import pytest

from allsource.node.http.queries import FORM, PARAMETERS_MAX
from allsource.storage.model.labels import LABELS_MAX, MATCH_TYPES_MAX, MATCHES_MAX
from tests.support.followers import Follower
from tests.support.server_fixtures import node_or_serve

TYPES = [f"{'é' * 100}{number}" for number in range(MATCH_TYPES_MAX)]
LABELS = [f"{'é' * 60}{number}" for number in range(LABELS_MAX)]
FILTER = [("type", name) for name in TYPES]


node = node_or_serve(scope="module", partitions=1)


@pytest.fixture
async def http(node):
    async with aiohttp.ClientSession(node.http, headers={"X-Request-Timeout": "60s"}) as http:
        events = [{"type": name, "data": 1} for name in ("Other", TYPES[-1])]
        body = {"expected_version": "no_stream", "events": events, "labels": LABELS}
        async with http.post("/v1/streams/{t}s/events", json=body) as response:
            assert response.status in (201, 409)
        yield http


@pytest.mark.parametrize(
    ("path", "form"),
    [
        ("/v1/streams/-/events", [("id", "{t}s"), *FILTER]),
        ("/v1/partitions/0/events", FILTER),
        ("/v1/tags/t/events", FILTER),
        (
            "/v1/tags/t/events",
            {"query": json.dumps([{"labels": LABELS[:8], "types": TYPES[-2:]}] * MATCHES_MAX)},
        ),
        ("/v1/log", FILTER),
        ("/v1/events", [*FILTER, *(("label", label) for label in LABELS)]),
    ],
    ids=range(6),
)
async def test_a_read_takes_its_parameters_in_the_body(http, path, form):
    async with http.request("QUERY", path, params={"limit": 5}, data=form) as response:
        assert response.status == 200, await response.text()
        assert [event["version"] for event in (await response.json())["events"]] == [2]


async def test_a_subscription_takes_its_parameters_in_the_body(http):
    async with http.request("QUERY", "/v1/subscribe", data=FILTER) as response:
        assert await Follower(response).events(1) == [1]


@pytest.mark.parametrize(
    ("body", "form", "status"),
    [
        (b"{}", "application/json", 415),
        (b"typo=a", FORM, 400),
        (b"limit=2", FORM, 400),
        (b"type=caf%E9", FORM, 400),
        (b"type=\xff", FORM, 400),
        pytest.param(b"type=a&" * (PARAMETERS_MAX + 1), FORM, 400, id="many"),
    ],
)
async def test_a_bad_body_is_rejected(http, body, form, status):
    async with http.request(
        "QUERY", "/v1/log?limit=1", data=body, headers={"Content-Type": form}
    ) as response:
        assert response.status == status
