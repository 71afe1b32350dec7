"""Two teams share three nodes. One floods its namespace and resets its group, while a node is killed. The
other team's service notices nothing."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta

from allsource import Client, NewEvent, OutcomeUnknown, QuotaExceeded, RetentionPolicy, SqliteTable, Timer
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.typed import Aggregate, Decision, EventTypes, Typed
from integration.harness import DEADLINE_S, PATIENCE_S
from tests.client.consuming.members import running
from tests.node.users import listed, token_of, write_users
from tests.support.namespace_sizes import counted, is_within, reported

SHOP, TELE = Namespace("shop", ("shop-",), 1 << 30), Namespace("tele", ("tele-",), 1 << 20)
ROLES = ["read", "append", "consume", "delete"]
ORDERS = [f"shop-order-{number}" for number in range(16)]

types = EventTypes()


@types.register("Counted")
@dataclass(frozen=True)
class Counted:
    pass


def write_teams(path):
    entries = []
    for name, prefixes, quota in (SHOP, TELE):
        entries.append({"namespace": name, "prefixes": list(prefixes), "bytes": quota})
        entries.append(listed(name, []) | {"grants": [{"roles": ROLES, "namespace": name}]})
    return write_users(path, *entries)


class Neighbour:
    """The team that writes as fast as it can, and keeps stopping and resetting its group."""

    def __init__(self, client):
        self.client, self.rejections, self.resets, self.is_done = client, 0, 0, False

    async def flood(self, stream):
        while not self.is_done:
            try:
                await self.client.append(stream, [NewEvent.json("Reading", "x" * 4000) for _ in range(5)])
            except QuotaExceeded:
                self.rejections += 1
            except OutcomeUnknown as error:  # the rejection of an append that was in flight at the kill
                if error.details.get("reason") != QuotaExceeded.code:
                    raise

    async def reset_groups(self):
        async def ignore(event, context):
            pass

        while not self.is_done:
            async with running(self.client.consumer("tele-sums", prefix="tele-0")(ignore)):
                await self.client.group("tele-sums").caught_up(timeout_s=PATIENCE_S)
            await self.client.group("tele-sums").reset("beginning")
            self.resets += 1
            await asyncio.sleep(0.5)


async def serve_shop(cluster, client, handled, round_):
    """Commands with timers, their read model, retention and an erasure. Any error fails the test."""
    orders = Aggregate(Typed(client, types), int, lambda count, _: count + 1)
    decision = Decision(Counted(), timers=[Timer("follow-up", timedelta(0), Counted())])
    await asyncio.gather(*[orders.update(stream, lambda _: decision) for stream in ORDERS])
    await client.append("shop-log", [NewEvent.json("Logged", number) for number in range(30)])
    later = Timer("reminder", timedelta(days=1), NewEvent.json("Reminded"))
    await client.append("shop-customer", NewEvent.json("Joined"), labels=["customer:7"], timers=[later])
    assert (await client.erase_by_label(["customer:7"])).events == 1

    async def is_served():
        is_trimmed = len((await client.read_stream("shop-log")).events) <= 11
        return is_trimmed and handled.execute("SELECT count(*) FROM handled").fetchone() == (32 * round_,)

    await cluster.until(is_served, "the timers, the read model and retention", PATIENCE_S)


async def test_a_team_is_served_beside_one_that_floods_while_a_node_is_killed(clusters, tmp_path):
    auth = {"users_file": str(write_teams(tmp_path / "users.yaml")), "anonymous": "allow"}
    cluster = await clusters.start(3, auth=auth, insecure=False)

    def client_of(team):
        return Client(cluster.addresses, secret=token_of(team).text, timeout_s=DEADLINE_S)

    async def handle(event, connection):
        connection.execute("INSERT INTO handled VALUES (?)", (event.id,))

    async with client_of("shop") as shop, client_of("tele") as tele:
        neighbour = Neighbour(tele)

        async def is_noisy():
            return neighbour.rejections > 0 and neighbour.resets > 0

        await tele.append("tele-crm", NewEvent.json("Noted", "of tele"), labels=["customer:7"])
        await shop.set_retention([RetentionPolicy("shop-log", max_count=10)])
        with closing(sqlite3.connect(":memory:")) as database:
            database.execute("CREATE TABLE handled (id BLOB PRIMARY KEY)")
            model = shop.read_model("shop-totals", table=SqliteTable(database), prefix="shop-order-")(
                handle
            )
            async with running(model), asyncio.TaskGroup() as noise:
                for work in (
                    neighbour.flood("tele-0"),
                    neighbour.flood("tele-1"),
                    neighbour.reset_groups(),
                ):
                    noise.create_task(work)
                await cluster.until(is_noisy, "the quota and a reset", PATIENCE_S)
                await serve_shop(cluster, shop, database, 1)
                cluster.kill("n1")
                await serve_shop(cluster, shop, database, 2)
                neighbour.is_done = True

        cluster.start("n1")
        await cluster.ready("n1")
        receipt_id = (await shop.erasure_receipt()).receipt_id

        async def is_confirmed():
            return (await shop.erasure_receipt(receipt_id, scavenge=True)).is_complete

        async def sizes_are_right():
            statuses = [(await cluster.get(node, "/v1/cluster"))[1] for node in cluster.ids]
            for client, namespace in ((shop, SHOP), (tele, TELE)):
                bounds = await counted(client, namespace, ["shop-customer"])
                if not all(is_within(bounds, reported(status, namespace.name)) for status in statuses):
                    return False
            return True

        await cluster.until(is_confirmed, "the receipt", PATIENCE_S)
        await cluster.until(sizes_are_right, "the sizes", PATIENCE_S)
        assert (await tele.read_stream("tele-crm")).events[0].json() == "of tele"
