"""The HTTP application with every route, over stub services, and strict schemas for its responses."""

from typing import Any

from allsource.config.schema import Limits
from allsource.node.http.app import Administration, Health, make_app
from allsource.node.http.backups import LogPage, WaitingDeletions
from tests.toy_service import ToyService


class StubCheckpoints:
    """A stub that holds no checkpoints, but enables their routes."""

    async def commit_indexes(self, *, hold: bool) -> dict[str, Any]:
        return {"commit_indexes": []}

    async def make(self, name: str, cut: object) -> dict[str, Any]:
        return {"name": name}

    async def listed(self) -> dict[str, Any]:
        return {"checkpoints": []}

    async def remove(self, name: str) -> dict[str, Any]:
        return {"name": name}


class StubBackups(StubCheckpoints):
    """A stub with empty logs, which enables the backup routes."""

    async def page(self, partition: int, first: int, last: int) -> LogPage:
        return LogPage([], 0, (), 0, (0, 0), keeps_errors=False)

    async def completed(self, age_s: float, *, ends_wait: bool) -> None: ...

    async def waiting(self) -> WaitingDeletions:
        return WaitingDeletions([], [], is_complete=True)


class StubScavenging:
    """A stub that scavenges nothing, but enables the routes."""

    async def start(self, *_: object) -> dict[str, Any]:
        return {}

    report = start


def http_app() -> Any:
    service = ToyService()
    # A subscriber waits for the next event, and none comes.
    service.meet = lambda asked, _reply: service.SWALLOW if getattr(asked, "waits", False) else service.PASS
    return make_app(
        service,
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        administration=Administration(
            checkpoints=StubCheckpoints(),
            scavenging=StubScavenging(),
            backups=StubBackups(),
            secrets=("the nodes' key",),
        ),
    )


def closed(schema: Any) -> Any:
    """Return the schema, changed so that no object may have an undocumented key."""
    if isinstance(schema, list):
        return [closed(one) for one in schema]
    if not isinstance(schema, dict):
        return schema
    found = {key: closed(value) for key, value in schema.items()}
    if "properties" in found and found.get("type") == "object":
        found.setdefault("additionalProperties", False)
    return found
