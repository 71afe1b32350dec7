"""The permission matrix: kinds of users, and which of them may use each native request, HTTP route and
command.

The matrix is written out, not derived from the authorization code. `test_matrix` compares it with that
code, and checks that it covers everything that the real APIs accept.
"""

from typing import Any, NamedTuple
from uuid import UUID

from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    DescribeCluster,
    FindEventId,
    FindEvents,
    GroupHeartbeat,
    ListStreams,
    OfferRows,
    OnBehalf,
    PassOn,
    Ping,
    ReadDeleted,
    ReadHiddenGroups,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadReceipt,
    ReadRows,
    ReadStats,
    ReadStream,
    ReadTag,
    ReadTimers,
    Request,
)
from allsource.node.http.groups.workers import member_name
from allsource.storage.model.appends.append import StreamCheck, deletion_request
from allsource.storage.model.appends.stored_ids import LookupIds
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.deletion.deletions import (
    Deletion,
    deletion,
    erasure,
    timer_erasure,
    truncation,
)
from allsource.storage.model.entry import Mark
from allsource.storage.model.events import NewEvent
from allsource.storage.model.labels import Condition
from allsource.storage.model.timers import CancelTimer, SetTimer
from tests.node.users import grant

ORDERS = {"streams": "order-*", "tags": "order-*"}

USERS = {
    "stranger": [],
    "reader": [grant("read")],
    "order-reader": [grant("read", **ORDERS)],
    "writer": [grant("append")],
    "order-writer": [grant("append", **ORDERS)],
    "consumer": [grant("consume")],
    "biller": [grant("consume", groups="billing")],
    "worker": [grant("append", **ORDERS), grant("consume", groups="billing")],
    "importer": [grant("read", "append", **ORDERS), grant("consume", groups="import:*")],
    "operator": [grant("ops")],
    "administrator": [grant("admin")],
    "deleter": [grant("delete")],
    "order-deleter": [grant("read", **ORDERS), grant("delete", streams="order-*")],
}
"""Each role, granted on all names and on some names."""

NOBODY: frozenset[str] = frozenset()
EVERYBODY = frozenset(USERS)
READ_ALL = frozenset({"reader"})
READ_ORDERS = READ_ALL | {"order-reader", "importer", "order-deleter"}
APPEND_ALL = frozenset({"writer"})
APPEND_ORDERS = APPEND_ALL | {"order-writer", "worker", "importer"}
CONSUME_ALL = frozenset({"consumer"})
CONSUME_BILLING = CONSUME_ALL | {"biller", "worker"}
SOME_CONSUME = CONSUME_BILLING | {"importer"}
OPS = frozenset({"operator"})
ADMIN = frozenset({"administrator"})
DELETE_ALL = frozenset({"deleter"})
DELETE_ORDERS = DELETE_ALL | {"order-deleter"}

CHUNKS = pack_events([NewEvent.json("T", 1)])


def append(*streams: str, marks: str = "", partition: int = -1) -> AppendRequest:
    parts = tuple(AppendPart(stream, -1, CHUNKS) for stream in streams)
    return AppendRequest(parts, marks=tuple(Mark(one, 1, 1) for one in marks.split()), partition=partition)


def removal(command: Deletion, before: str = "", marks: str = "") -> AppendRequest:
    """A deletion, optionally combined with an append to the stream `before` and with marks."""
    other = append(*before.split(), marks=marks)
    return other._replace(parts=other.parts + deletion_request(command, bytes(range(16)), 32).parts)


class Row(NamedTuple):
    """A native request, and the users who may send it."""

    asked: Request
    who: frozenset[str]


REQUESTS = [
    Row(append("order-1"), APPEND_ORDERS),
    Row(append("invoice-1"), APPEND_ALL),
    Row(append("order"), APPEND_ALL),
    Row(append("order-{order-7}"), APPEND_ORDERS),
    Row(append("order-{invoice-7}"), APPEND_ALL),  # it would advance the tag number, which others rely on
    Row(append("{order-7}-x"), APPEND_ALL),
    Row(append("order-{order-7}", "invoice-{order-7}"), APPEND_ALL),
    Row(append("order-{order-7}")._replace(condition=Condition([])), READ_ORDERS & APPEND_ORDERS),
    Row(append("order-{invoice-7}")._replace(condition=Condition([])), NOBODY),
    Row(append("order-1")._replace(checks=(StreamCheck("order-2", 1),)), READ_ORDERS & APPEND_ORDERS),
    Row(append("order-1")._replace(checks=(StreamCheck("invoice-1", 1),)), NOBODY),
    Row(append("order-1")._replace(checks=(StreamCheck("$deletions/0-1", 1),)), NOBODY),
    Row(AppendRequest((), timers=(SetTimer("order-1", "a", 2**50, False, CHUNKS, ()),)), APPEND_ORDERS),
    Row(
        AppendRequest((), timers=(SetTimer("order-{invoice-7}", "a", 2**50, False, CHUNKS, ()),)),
        APPEND_ALL,
    ),
    Row(
        append("order-1")._replace(cancelled_timers=(CancelTimer("invoice-1", "a", bytes(16)),)), APPEND_ALL
    ),
    Row(removal(timer_erasure("order-1", ("a",))), DELETE_ORDERS),
    Row(append("order-1", marks="group/billing"), frozenset({"worker"})),
    Row(append("order-1", marks="group/billing group/other"), NOBODY),
    Row(append(marks="group/billing group/billing/attempts", partition=1), CONSUME_BILLING),
    Row(append(marks="billing", partition=1), CONSUME_BILLING),
    Row(append(marks="payments", partition=1), CONSUME_ALL),
    Row(append(marks="group/billing2", partition=1), CONSUME_ALL),
    Row(append("$group/billing"), CONSUME_BILLING),
    Row(append("$group/billing/parked/3"), CONSUME_BILLING),
    Row(append("$group/other"), CONSUME_ALL),
    Row(append("$cluster"), NOBODY),
    Row(append("$audit"), NOBODY),
    Row(append("$order-1"), NOBODY),
    Row(append("$deletions/0-1"), NOBODY),
    Row(removal(deletion("order-1")), DELETE_ORDERS),
    Row(removal(truncation("order-{invoice-7}", 2)), DELETE_ORDERS),
    Row(removal(erasure("invoice-{order-7}")), DELETE_ALL),
    Row(removal(deletion("$order-1")), NOBODY),
    Row(removal(Deletion("delete", "$group/billing")), NOBODY),
    Row(removal(deletion("order-1"), before="order-1"), NOBODY),
    Row(removal(deletion("order-1"), marks="billing"), NOBODY),
    Row(PassOn(removal(deletion("invoice-1"))), DELETE_ALL),
    Row(OnBehalf("deleter", removal(deletion("invoice-1"))), DELETE_ALL),
    Row(ReadStream("order-1"), READ_ORDERS),
    Row(ReadStream("order-1", local=True, waits=True), READ_ORDERS),
    Row(ReadStream("order-1", limit=0), READ_ORDERS),
    Row(ReadStream("invoice-1"), READ_ALL),
    Row(ReadStream("invoice-{order-7}"), READ_ALL),
    Row(ReadStream("$group/billing"), CONSUME_BILLING | OPS),
    Row(ReadStream("$group/other"), CONSUME_ALL | OPS),
    Row(ReadStream("$cluster"), OPS),
    Row(ReadStream("$audit"), OPS),
    Row(ReadStream("$retention"), DELETE_ORDERS | OPS),
    Row(ReadPartition(1), READ_ALL),
    Row(ReadPartition(1, local=True, waits=True), READ_ALL),
    Row(ReadPartition(1, types=("T",)), READ_ALL),
    Row(ReadPartition(1, prefix="order-"), READ_ORDERS),
    Row(ReadPartition(1, prefix="order-7"), READ_ORDERS),
    Row(ReadPartition(1, prefix="order"), READ_ALL),
    Row(ReadPartition(1).among(("order-1", "order-2")), READ_ORDERS),
    Row(ReadPartition(1).among(("order-", "payment-")), READ_ALL),
    Row(ReadPartition(1).among(("$audit", "$group/billing/")), OPS),
    Row(ReadPartition(1, prefix="$group/billing/"), CONSUME_BILLING | OPS),
    Row(ReadPartition(1, prefix="$group/billing"), CONSUME_ALL | OPS),
    Row(ReadPartition(1, prefix="$"), OPS),
    Row(
        ReadPartition(1, from_position=NUMBER_MAX), READ_ORDERS | SOME_CONSUME | OPS
    ),  # only the event count
    Row(ReadPartition(1, from_position=NUMBER_MAX, forward=False), READ_ALL),
    Row(ReadTag("order-7"), READ_ORDERS),
    Row(ReadTag("invoice-7"), READ_ALL),
    Row(ReadMark(1, "group/billing"), CONSUME_BILLING | OPS),
    Row(ReadMark(1, "payments"), CONSUME_ALL | OPS),
    Row(GroupHeartbeat("billing"), CONSUME_BILLING | OPS),
    Row(GroupHeartbeat("billing", "a member"), CONSUME_BILLING),
    Row(GroupHeartbeat("other", "a member"), CONSUME_ALL),
    Row(ListStreams(1), READ_ALL),
    Row(ListStreams(1, prefix="order-"), READ_ORDERS),
    Row(ListStreams(1, after="order-"), READ_ALL),
    Row(ListStreams(1, prefix="$group/"), CONSUME_ALL | OPS),
    Row(ListStreams(1, prefix="$"), OPS),
    Row(ReadStats(1), READ_ALL | OPS),
    Row(ReadLag(1, 0), READ_ALL | OPS),
    Row(ReadLag(1, 0, "order-"), READ_ORDERS | OPS),
    Row(ReadLag(1, 0, prefixes=("order-", "payment-")), READ_ALL | OPS),
    Row(LookupIds("order-1", (bytes(16),)), READ_ORDERS | APPEND_ORDERS),
    Row(LookupIds("payment-1", (bytes(16),)), READ_ALL | APPEND_ALL),
    Row(FindEventId(1, bytes(16)), READ_ORDERS | OPS),
    Row(FindEvents(1, ("customer:7",)), READ_ORDERS),
    Row(ReadDeleted(1, 1, 9), READ_ALL),
    Row(ReadDeleted(1, 1, 9, prefix="order-"), READ_ORDERS),
    Row(ReadDeleted(1, 1, 9, prefixes=("order-", "payment-")), READ_ALL),
    Row(ReadDeleted(1, 1, 9, "order-7"), READ_ORDERS),
    Row(ReadDeleted(1, 1, 9, "invoice-7", "order-"), READ_ALL),
    Row(ReadTimers(1), READ_ORDERS),
    Row(ReadTimers(1, "order-1"), READ_ORDERS),
    Row(ReadReceipt(), DELETE_ORDERS),
    Row(ReadHiddenGroups(), frozenset()),
    Row(DescribeCluster(), EVERYBODY),
    Row(Ping(), EVERYBODY),
    Row(OfferRows(1, ""), READ_ALL),
    Row(ReadRows(1, "", b""), READ_ALL),
    Row(PassOn(ReadStream("order-1")), READ_ORDERS),
    Row(PassOn(append("invoice-1")), APPEND_ALL),
    Row(OnBehalf("orders", ReadStream("order-1")), READ_ORDERS),
    Row(OnBehalf("all", PassOn(append("invoice-1"))), APPEND_ALL),
]


class Route(NamedTuple):
    """An HTTP request to a route, and the users who may send it."""

    route: str
    url: str
    who: frozenset[str]
    body: Any = None


_EVENTS = {"events": [{"type": "T", "data": 1}]}


def _several(*streams: str, marks: str = "") -> dict[str, Any]:
    return {
        "streams": [{"stream": stream, **_EVENTS} for stream in streams],
        "marks": [{"name": one, "position": 1} for one in marks.split()],
    }


def _batch(stream: str, **options: Any) -> dict[str, Any]:
    return {"appends": [{"stream": stream, "append": {**_EVENTS, **options}}]}


def _policy(prefix: str) -> dict[str, Any]:
    return {"policies": [{"prefix": prefix, "max_age": "30d"}]}


ROUTES = [
    Route("POST /v1/streams/{stream}/events", "/v1/streams/order-1/events", APPEND_ORDERS, _EVENTS),
    Route("POST /v1/streams/{stream}/events", "/v1/streams/invoice-1/events", APPEND_ALL, _EVENTS),
    Route("POST /v1/streams/{stream}/events", "/v1/streams/%6Frder-1/events", APPEND_ORDERS, _EVENTS),
    Route("POST /v1/streams/{stream}/events", "/v1/streams/order%2F1/events", APPEND_ALL, _EVENTS),
    Route("POST /v1/append", "/v1/append", APPEND_ORDERS, _several("order-{order-7}")),
    Route("POST /v1/append", "/v1/append", APPEND_ALL, _several("order-{order-7}", "x-{order-7}")),
    Route("POST /v1/append", "/v1/append", frozenset({"worker"}), _several("order-2", marks="billing")),
    Route("POST /v1/append/batch", "/v1/append/batch", APPEND_ORDERS, _batch("order-1")),
    Route("POST /v1/append/batch", "/v1/append/batch", APPEND_ALL, _batch("invoice-1")),
    Route(
        "POST /v1/append/batch",
        "/v1/append/batch",
        READ_ORDERS & APPEND_ORDERS,
        _batch("order-{order-7}", fail_if={"query": []}),
    ),
    Route("DELETE /v1/streams/{stream}", "/v1/streams/order-8", DELETE_ORDERS),
    Route("DELETE /v1/streams/{stream}", "/v1/streams/-?id=invoice-8&forever=true", DELETE_ALL),
    Route(
        "POST /v1/streams/{stream}/truncate", "/v1/streams/order-8/truncate", DELETE_ORDERS, {"before": 1}
    ),
    Route(
        "POST /v1/streams/{stream}/truncate", "/v1/streams/invoice-8/truncate", DELETE_ALL, {"before": 1}
    ),
    Route("POST /v1/streams/{stream}/erase", "/v1/streams/order-8/erase", DELETE_ORDERS, {}),
    Route("POST /v1/streams/{stream}/erase", "/v1/streams/invoice-8/erase", DELETE_ALL, {}),
    Route("GET /v1/streams/{stream}/events", "/v1/streams/order-1/events", READ_ORDERS),
    Route("GET /v1/streams/{stream}/events", "/v1/streams/invoice-1/events", READ_ALL),
    Route("GET /v1/streams/{stream}/events", "/v1/streams/%24group%2Fother/events", CONSUME_ALL | OPS),
    Route("GET /v1/streams/{stream}", "/v1/streams/order-1", READ_ORDERS),
    Route("GET /v1/streams/{stream}", "/v1/streams/nothing-there", READ_ALL),
    Route("GET /v1/streams", "/v1/streams", READ_ORDERS),
    Route("GET /v1/streams", "/v1/streams?prefix=order-", READ_ORDERS),
    Route("GET /v1/streams", "/v1/streams?prefix=%24", OPS),
    Route("GET /v1/partitions/{partition}/events", "/v1/partitions/1/events", READ_ALL),
    Route("GET /v1/partitions/{partition}/events", "/v1/partitions/1/events?prefix=order-", READ_ORDERS),
    Route(
        "GET /v1/partitions/{partition}/marks/{name}", "/v1/partitions/1/marks/payments", CONSUME_ALL | OPS
    ),
    Route(
        "GET /v1/partitions/{partition}/marks/{name}",
        "/v1/partitions/1/marks/billing",
        CONSUME_BILLING | OPS,
    ),
    Route("GET /v1/tags/{tag}/events", "/v1/tags/order-7/events", READ_ORDERS),
    Route("GET /v1/tags/{tag}/events", "/v1/tags/invoice-7/events", READ_ALL),
    Route("GET /v1/streams/{stream}/timers", "/v1/streams/order-1/timers", READ_ORDERS),
    Route("GET /v1/timers", "/v1/timers", READ_ORDERS),
    Route(
        "GET /v1/streams/{stream}/appends",
        f"/v1/streams/order-1/appends?event_id={UUID(int=1)}",
        READ_ORDERS | APPEND_ORDERS,
    ),
    Route("GET /v1/ids/{event_id}/events", f"/v1/ids/{UUID(int=1)}/events", READ_ORDERS | OPS),
    Route("GET /v1/events", "/v1/events?label=customer:7", READ_ORDERS),
    Route("POST /v1/erasures", "/v1/erasures", READ_ORDERS, {"labels": ["unused"], "dry_run": True}),
    Route("POST /v1/erasures/receipt", "/v1/erasures/receipt", DELETE_ORDERS, {}),
    Route("GET /v1/erasures/receipt", "/v1/erasures/receipt", DELETE_ORDERS),
    Route("GET /v1/log", "/v1/log", READ_ALL),
    Route("GET /v1/log", "/v1/log?prefix=order-", READ_ORDERS),
    Route("GET /v1/log", "/v1/log?direction=backward", READ_ALL),
    Route("GET /v1/log", "/v1/log?direction=backward&prefix=order-", READ_ORDERS),
    Route("GET /v1/subscribe", "/v1/subscribe?ordered=true", READ_ALL),
    Route("GET /v1/subscribe", "/v1/subscribe?ordered=true&prefix=order-", READ_ORDERS),
    Route("GET /v1/subscribe", "/v1/subscribe", READ_ALL),
    Route("GET /v1/subscribe", "/v1/subscribe?partition=1&from=end", READ_ALL),
    Route("GET /v1/subscribe", "/v1/subscribe?prefix=order-", READ_ORDERS),
    Route("GET /v1/subscribe", "/v1/subscribe?prefix=order-&prefix=payment-", READ_ALL),
    Route("GET /v1/subscribe", "/v1/subscribe?stream=invoice-1", READ_ALL),
    Route("GET /v1/subscribe", "/v1/subscribe?tag=order-7", READ_ORDERS),
    Route("GET /v1/groups", "/v1/groups", SOME_CONSUME | OPS),
    Route("GET /v1/groups/{name}", "/v1/groups/billing", CONSUME_BILLING | OPS),
    Route("GET /v1/groups/{name}", "/v1/groups/-?id=other", CONSUME_ALL | OPS),
    Route("GET /v1/streams/{stream}/groups", "/v1/streams/order-1/groups", READ_ORDERS & SOME_CONSUME),
    Route("GET /v1/groups/{name}/parked", "/v1/groups/billing/parked", CONSUME_BILLING | OPS),
    Route(
        "POST /v1/groups/{name}/members",
        "/v1/groups/import:1/members",
        frozenset({"importer"}),
        {"prefixes": ["order-"]},
    ),
    Route("POST /v1/groups/{name}/members", "/v1/groups/billing/members", NOBODY, {}),
    *(
        Route(
            f"{method} /v1/groups/{{name}}/members/{{member}}{action}",
            f"/v1/groups/billing/members/{member_name('n1', '0' * 12, 'biller')}{action}",
            frozenset({"biller"}),
        )
        for method, action in [
            *(("POST", f"/{name}") for name in ("fetch", "ack", "retry", "park", "heartbeat")),
            ("DELETE", ""),
        ]
    ),
    Route("POST /v1/groups/{name}/pause", "/v1/groups/billing/pause", CONSUME_BILLING),
    Route("POST /v1/groups/{name}/resume", "/v1/groups/other/resume", CONSUME_ALL),
    Route(
        "POST /v1/groups/{name}/wait",
        "/v1/groups/billing/wait",
        CONSUME_BILLING | OPS,
        {"partition": 0, "first_position": 0, "last_position": 0, "token": ""},
    ),
    Route("GET /v1/groups/{name}/discarded", "/v1/groups/billing/discarded", CONSUME_BILLING | OPS),
    Route(
        "POST /v1/groups/{name}/discard",
        "/v1/groups/billing/discard",
        CONSUME_BILLING,
        {"stream": "order-1", "version": 1},
    ),
    Route("POST /v1/groups/{name}/replay", "/v1/groups/billing/replay", CONSUME_BILLING, {}),
    Route(
        "POST /v1/groups/{name}/skip",
        "/v1/groups/billing/skip",
        CONSUME_BILLING,
        {"partition": 0, "position": 1},
    ),
    Route("GET /v1/cluster", "/v1/cluster", EVERYBODY),
    Route("GET /v1/cluster/activity", "/v1/cluster/activity", EVERYBODY),
    Route("GET /v1/cluster/top", "/v1/cluster/top", OPS | ADMIN),
    Route("GET /v1/cluster/map", "/v1/cluster/map", EVERYBODY),
    Route("GET /v1/cluster/map/before-change", "/v1/cluster/map/before-change", EVERYBODY),
    Route("POST /v1/cluster/cancel", "/v1/cluster/cancel", ADMIN, {}),
    Route("POST /v1/cluster/rate", "/v1/cluster/rate", ADMIN, {}),
    Route("POST /v1/cluster/pause", "/v1/cluster/pause", ADMIN, {}),
    Route("POST /v1/cluster/resume", "/v1/cluster/resume", ADMIN, {}),
    Route("POST /v1/cluster/apply", "/v1/cluster/apply", ADMIN, {}),
    Route("POST /v1/cluster/remove", "/v1/cluster/remove", ADMIN, {}),
    Route("POST /v1/cluster/replace", "/v1/cluster/replace", ADMIN, {}),
    Route("POST /v1/cluster/cordon", "/v1/cluster/cordon", ADMIN, {}),
    Route("POST /v1/cluster/uncordon", "/v1/cluster/uncordon", ADMIN, {}),
    Route("POST /v1/cluster/found", "/v1/cluster/found", ADMIN, {}),
    Route("GET /v1/cluster/users", "/v1/cluster/users", ADMIN),
    Route("POST /v1/cluster/users", "/v1/cluster/users", ADMIN, {}),
    Route("POST /v1/cluster/join", "/v1/cluster/join", ADMIN, {}),
    Route("POST /v1/backup/cut", "/v1/backup/cut", ADMIN, {"hold": False}),
    Route("GET /v1/backup/logs/{partition}", "/v1/backup/logs/1", ADMIN),
    Route("GET /v1/backup/deletions", "/v1/backup/deletions", OPS),
    Route("POST /v1/backup/done", "/v1/backup/done", ADMIN, {"age_s": 1}),
    Route("POST /v1/cut", "/v1/cut", OPS, {"hold": False}),
    Route("POST /v1/checkpoints", "/v1/checkpoints", OPS, {"name": "monday"}),
    Route("GET /v1/checkpoints", "/v1/checkpoints", OPS),
    Route("DELETE /v1/checkpoints/{name}", "/v1/checkpoints/monday", OPS),
    Route("GET /v1/retention", "/v1/retention", DELETE_ORDERS | OPS),
    Route("PUT /v1/retention", "/v1/retention?dry_run=true", DELETE_ORDERS, _policy("order-")),
    Route("PUT /v1/retention", "/v1/retention?dry_run=true", DELETE_ALL, _policy("order")),
    Route("POST /v1/retention/resume", "/v1/retention/resume?dry_run=true", DELETE_ORDERS, {}),
    Route("POST /v1/scavenge", "/v1/scavenge", ADMIN, {}),
    Route("GET /v1/scavenge", "/v1/scavenge", ADMIN),
    Route("GET /v1/me", "/v1/me", EVERYBODY),
    Route("GET /v1", "/v1", EVERYBODY),
    Route("GET /v1/", "/v1/", EVERYBODY),
    Route("GET /v1/openapi.json", "/v1/openapi.json", EVERYBODY),
    Route("GET /v1/asyncapi.json", "/v1/asyncapi.json", EVERYBODY),
    Route("GET /metrics", "/metrics", OPS),
]
"""All routes except the health probes."""


class Command(NamedTuple):
    """A command line, and the users it works for. Words in capitals are files: see `test_commands`."""

    line: str
    who: frozenset[str]
    before: str = ""
    """A command that an administrator runs before each attempt."""
    error: str = "not_supported"
    """The code with which it may fail for a user who is allowed to run it."""


_DECLARE = "namespaces add new --prefix new- --adopt"
_ADD_USER = "users add new --role read"
_JOIN = "cluster apply FILE --yes --no-wait"
_LEAVE = "cluster remove joins --config FILE --yes --no-wait"

COMMANDS = [
    Command("status", EVERYBODY),
    Command("append order-1 1", APPEND_ORDERS),
    Command("append invoice-1 1", APPEND_ALL),
    Command("read order-1", READ_ORDERS),
    Command("read invoice-1", READ_ALL),
    Command("read --partition 0", READ_ALL),
    Command("read --tag order-7", READ_ORDERS),
    Command("find --label unused", READ_ORDERS),
    Command("why order-1 1", READ_ORDERS),
    Command("why invoice-1 1", READ_ALL),
    Command("erase --label unused --dry-run", READ_ORDERS),  # an erasure needs several roles
    Command("timers order-1", READ_ORDERS),
    Command("timers invoice-1", READ_ALL),
    Command("timers", READ_ORDERS),
    Command("streams", READ_ORDERS),
    Command("streams order-", READ_ORDERS),
    Command("read --prefix order-", READ_ORDERS),
    Command("read --prefix order- --prefix invoice-", READ_ALL),
    Command("tail --ordered --prefix order-", READ_ORDERS),
    Command("tail", READ_ORDERS),
    Command("tail --prefix order-", READ_ORDERS),
    Command("export NEW", READ_ALL),
    Command("export NEW --prefix order-", READ_ORDERS),
    Command("import ORDERS --again --new-times", frozenset({"importer"})),  # it compares, and moves a mark
    Command("import LINES", APPEND_ORDERS),
    Command("move DATABASE", NOBODY),  # it needs several roles
    Command("truncate order-1 --before 1 --yes", DELETE_ORDERS),
    Command("truncate --prefix order- --before 2 --dry-run", frozenset({"order-deleter"})),  # it lists them
    Command("erase order-1 --yes", DELETE_ORDERS),
    Command("erase --tag order-7 --yes", frozenset({"order-deleter"})),
    Command("delete invoice-1 --dry-run", DELETE_ALL),
    Command("groups list", CONSUME_BILLING | OPS | {"importer"}),
    Command("groups show billing", CONSUME_BILLING | OPS),
    Command("groups stream order-1 billing", NOBODY),  # no user here may read both
    Command("groups pause billing", CONSUME_BILLING),
    Command("groups resume billing", CONSUME_BILLING),
    Command("groups wait billing --within 1s", CONSUME_BILLING | OPS, error="wait_timeout"),
    Command("groups reset billing --yes", CONSUME_BILLING),
    Command("groups accept-gaps billing", CONSUME_BILLING | OPS),  # it has no gaps, so it only reads
    Command("groups reset-filter billing", CONSUME_BILLING),
    Command("groups skip billing 0 1", CONSUME_BILLING),
    Command("groups parked billing", CONSUME_BILLING | OPS),
    Command("groups replay billing", CONSUME_BILLING | OPS),  # nothing is parked, so it only reads
    Command("groups discard billing order-1 --yes", CONSUME_BILLING | OPS, error="not_found"),
    Command("groups discarded billing", CONSUME_BILLING | OPS),
    Command("groups delete billing --yes", CONSUME_BILLING),
    Command("relay OUTBOX --once", CONSUME_ALL),  # it has no rows, so the relay only moves its marks
    Command("backup DEST", ADMIN),
    Command("backup create DEST --full", ADMIN),
    # It reads the time of the last erasure. `test_cli_extract.py` has the rights that it checks later.
    Command(
        "extract DEST --out NEW --stream order-1", frozenset({"importer", "order-deleter"}), error="invalid"
    ),
    Command("undelete .", EVERYBODY, error="invalid"),  # it reads its files first; see the same module
    Command("retention list", DELETE_ORDERS | OPS),
    Command("retention set order- --max-age 1d --dry-run", DELETE_ORDERS),
    Command("retention set order --max-age 1d --dry-run", DELETE_ALL),
    Command("retention remove invoice- --dry-run", DELETE_ALL),
    Command("retention resume --dry-run", DELETE_ORDERS | OPS),
    Command("scavenge --wait", ADMIN),
    Command("receipt", DELETE_ORDERS),
    Command("checkpoint", OPS),
    Command("checkpoint monday", OPS),
    Command("checkpoint list", OPS),
    Command("checkpoint create monday", OPS),
    Command("checkpoint remove monday", OPS),
    Command("backup status", OPS),
    Command("namespaces list", EVERYBODY),
    Command(_DECLARE, ADMIN),
    Command("namespaces set new --bytes 1GiB", ADMIN, before=_DECLARE),
    Command("namespaces remove new", ADMIN, before=_DECLARE),
    Command("users list", ADMIN),
    Command(_ADD_USER, ADMIN),
    *(
        Command(f"users {line}", ADMIN, before=_ADD_USER)
        for line in ("grant new --role ops", "revoke new --role read", "limit new --inflight 5")
    ),
    Command("users rotate new", ADMIN, before=_ADD_USER),
    Command("users remove new", ADMIN, before=_ADD_USER),
    Command("top", OPS | ADMIN),
    Command("cluster status --config FILE", EVERYBODY),
    Command("cluster cordon test --config FILE --no-wait", ADMIN),
    Command("cluster uncordon test --config FILE --no-wait", ADMIN),
    Command("cluster pause --config FILE", ADMIN),
    Command("cluster resume --config FILE", ADMIN),
    Command("cluster rate default --config FILE", ADMIN),
    Command("cluster found --config THREE --without third --yes", ADMIN),
    Command(_JOIN, ADMIN, before=_LEAVE),
    Command(_LEAVE, ADMIN, before=_JOIN),
    Command("cluster cancel --config FILE --dry-run", EVERYBODY),
    Command(
        "cluster replace joins --config FILE --dry-run", EVERYBODY, before=_JOIN
    ),  # `ROUTES` says who may apply the plan
]

WITH_FILES_ALONE = frozenset(
    {
        *("outbox", "worker", "rebuild"),  # they use only a database, or the application's own client
        *("launch", "node", "drill", "bench"),  # they run nodes, with the secrets from the config file
        *("config check", "config secret", "config client-secret", "verify", "restore", "unsafe-recover"),
        *("serve", "config console-link", "config alerts", "config dashboard"),
        *("init", "compile", "retention suspend", "backup list", "backup verify", "backup prune"),
        *("certs init", "certs node", "certs client"),
        *("certs new-authority", "certs drop-authority", "certs check"),
        "users check",
    }
)
"""Commands that send no request to a running cluster on behalf of a user."""
