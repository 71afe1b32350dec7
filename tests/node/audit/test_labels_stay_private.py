"""A label can be erased, so a node writes none to its log or its audit trail."""

import logging
from pathlib import Path

import aiohttp
import pytest
import structlog

from allsource.client import AccessDenied, Client, Condition, ConditionFailed, Match, NewEvent
from allsource.testing import node as testing
from tests.node.users import grant, listed, token_of, write_users

LABEL = "ada@example.com"


async def test_no_label_reaches_the_log_or_the_audit_trail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    lines = structlog.testing.CapturingLogger()
    monkeypatch.setattr(testing, "_log", lambda: structlog.wrap_logger(lines, processors=[]))
    users = write_users(tmp_path / "users.yaml", listed("reader", [grant("read", streams="*")]))
    reader, event = token_of("reader").text, {"type": "T", "data": 1}
    with testing.MemoryNode(users_file=users) as node:
        async with node.client() as client, Client(node.address, secret=reader) as denied:
            await client.append("s{t}", NewEvent.json("T"), labels=[LABEL])
            with pytest.raises(ConditionFailed):
                await client.append("s{t}", NewEvent.json("T"), fail_if=Condition(Match([LABEL])))
            with pytest.raises(AccessDenied):
                await denied.append("s{t}", NewEvent.json("T"), labels=[LABEL])
            with pytest.raises(AccessDenied):
                await denied.erase_by_label([LABEL])
            for secret in (token_of("stranger").text, reader, node.secret):
                async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {secret}"}) as http:
                    for path, body in (
                        (f"/v1/events?label={LABEL}", None),
                        (f"/v1/events?label={LABEL}%20", None),
                        ("/v1/streams/s/events", {"events": [event], "labels": [f"{LABEL} "]}),
                        ("/v1/erasures", {"labels": [LABEL]}),
                    ):
                        async with http.request("POST" if body else "GET", node.http + path, json=body):
                            pass
            await client.delete("s{t}")
            audit = []
            async with client.subscribe(stream="$audit") as records:
                async for record in records:
                    audit.append(record.data.decode())
                    if "delete" in record.json()["what"]:
                        break
    logged = repr(lines.calls) + caplog.text
    for text in ("".join(audit), logged):
        assert "erase" in text
        assert "example.com" not in text
