"""Two namespaces share the retention of a real node."""

import asyncio

import aiohttp
import msgspec
import pytest

from allsource import AccessDenied, Client, InvalidRequest, NewEvent, RetentionPolicy, WrongExpectedVersion
from allsource.cli.app import run
from allsource.cli.targets import SECRET_VARIABLE
from allsource.node.http.groups import workers
from allsource.storage.model.appends.append import AppendRequest, append_part, policy_request
from allsource.storage.model.deletion.retention import POLICIES_MAX, SUSPENDED, StoredPolicies
from allsource.storage.model.entry import Mark
from allsource.storage.model.events import new_event_id
from allsource.storage.model.stream_names import groups
from allsource.storage.model.stream_names.group_filter import Definition, GroupFilter
from allsource.testing.node import MemoryNode
from tests.node.members import DEADLINE_S
from tests.node.users import grant, listed, token_of, write_users

pytestmark = pytest.mark.long

ROLES = ["read", "append", "consume", "delete"]
SHOP, TELE = RetentionPolicy("shop-", max_count=1), RetentionPolicy("tele-", max_count=1)
ALL = RetentionPolicy("", max_age="3650d")


def member(name, namespace, *extra):
    entry = listed(name, extra)
    return {**entry, "grants": [{"roles": ROLES, "namespace": namespace}, *entry["grants"]]}


@pytest.fixture
def node(tmp_path):
    users = write_users(
        tmp_path / "users.yaml",
        *({"namespace": name, "prefixes": [f"{name}-"]} for name in ("shop", "tele", "crm")),
        member("shop", "shop", grant("consume", groups="billing")),
        member("tele", "tele"),
        member("crm", "crm", grant("read", streams="tele-*")),
        listed("operator", [grant(*ROLES)]),
    )
    with MemoryNode(users_file=users, partitions=1) as node:
        yield node


def client_of(node, user):
    return Client(node.address, secret=token_of(user).text if user else node.secret)


async def define(client, group, *prefixes):
    """Store a definition for each prefix, and one without a filter for None."""
    for prefix in prefixes:
        definition = Definition(filter=None if prefix is None else GroupFilter(prefix))
        event = NewEvent.json(groups.CREATED, msgspec.to_builtins(definition))
        await client.append(groups.stream_of_group(group), event)


async def http(node, user, method, query="", policies=None, **headers):
    body = None if policies is None else {"policies": [policy.as_json() for policy in policies]}
    async with (
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {token_of(user).text}"}) as session,
        session.request(method, f"{node.http}/v1/retention{query}", json=body, headers=headers) as response,
    ):
        return response.status, await response.json(), response.headers.get("ETag")


async def eventually(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_a_group_holds_only_what_its_filter_or_its_namespace_allows(node):
    async def held():
        _, preview, _ = await http(node, "operator", "PUT", "?dry_run=true", [SHOP, TELE])
        return {effect["prefix"] for effect in preview["effects"] if effect["held"]}

    async with client_of(node, "") as root:
        for stream in ("shop-1", "tele-1"):
            await root.append(stream, [NewEvent.json("T", n) for n in range(3)])
        for user, group, filters, expected in (
            ("shop", "shop-reset", ["shop-"], {"shop-"}),
            ("shop", "shop-never-ran", [None], {"shop-"}),
            ("shop", "shop-reset-filter", ["shop-", None], {"shop-"}),
            ("shop", "billing", ["shop-", None], {"shop-"}),
            ("crm", "crm-granted", ["tele-"], {"tele-"}),
            ("crm", "crm-never-ran", [None], {"tele-"}),
            ("", "shop-of-operator", ["tele-"], {"tele-"}),
            ("", "shop-of-operator-2", ["tele-", None, None], {"shop-", "tele-"}),
            ("", "shop-of-operator", [None], {"shop-"}),  # its deletion has ended the earlier filter
            ("", "narrowed", ["", "shop-"], {"shop-"}),
            ("", "audit", [None], {"shop-", "tele-"}),
        ):
            async with client_of(node, user) as client:
                await define(client, group, *filters)
                assert await held() == expected, group
                marks = [Mark(groups.mark_of_group(group), 0, 1), Mark(groups.scope_mark(group), 0, 1)]
                if user:
                    await client.move_marks(0, marks)  # a claim of all streams
                    assert await held() == expected, group
                await client.append(groups.stream_of_group(group), NewEvent.json(groups.DELETED))


async def test_a_team_gets_the_receipt_of_its_namespace_or_none(servers, tmp_path):
    users = write_users(
        tmp_path / "users", {"namespace": "shop", "prefixes": ["shop-"]}, member("shop", "shop")
    )
    with servers.in_thread(users_file=users, partitions=1) as server:
        async with (
            aiohttp.ClientSession(headers={"Authorization": f"Bearer {token_of('shop').text}"}) as session,
            session.get(f"{server.http}/v1/erasures/receipt") as response,
        ):
            body = await response.json()
    assert (body.get("namespaces") or body["error"]) == (["shop"] if servers.are_nodes else "needs_nodes")


async def test_a_namespace_cannot_store_a_hold_on_streams_that_it_may_not_read(node):
    async def park(client, team, stream):
        link = {"stream": stream, "position": 1, "version": 1, "type": "T", "attempts": 1, "error": ""}
        part = append_part(
            groups.parked_stream(f"{team}-g", 0, 1), [NewEvent.json(groups.PARKED, link)], "any"
        )
        await client._append_reserved(AppendRequest((part,)), None)

    async with client_of(node, "shop") as shop, client_of(node, "crm") as crm:
        for attempt in (
            define(shop, "shop-g", ""),
            define(shop, "shop-g", "tele-"),
            park(shop, "shop", "tele-1"),
            shop.move_marks(0, [Mark("{shop-x}/tele-Bank", 1, 0)]),
        ):
            with pytest.raises(AccessDenied):
                await attempt
        await park(shop, "shop", "shop-1")
        await park(crm, "crm", "tele-1")
        await shop.move_marks(0, [Mark("{shop-x}/shop-Bank", 1, 0)])


async def test_a_namespace_sees_and_changes_only_its_policies(node):
    async with client_of(node, "") as root, client_of(node, "shop") as shop:
        await root.set_retention([TELE, ALL])
        assert await shop.retention() == [ALL]
        [event] = (await shop.read_stream("$retention")).events
        assert [b"tele" in each.data for each in await shop._find_id(0, event.id)] == [False]
        for policies in ([SHOP], [ALL, TELE], [ALL, RetentionPolicy("tele-", max_count=9)]):
            with pytest.raises(AccessDenied):
                await shop.set_retention(policies, replacing=[ALL])
        await shop.set_retention([ALL, SHOP])
        assert set(await root.retention()) == {TELE, ALL, SHOP}
        for method, query, policies in (
            ("GET", "", None),
            ("PUT", "?dry_run=true", [ALL]),
            ("PUT", "", [ALL]),
        ):
            status, body, _ = await http(node, "shop", method, query, policies, **{"If-Match": "*"})
            assert (status, "tele" in str(body)) == (200, False)
        assert set(await root.retention()) == {TELE, ALL}


async def test_the_changes_of_one_namespace_conflict_with_no_other(node):
    async with client_of(node, "tele") as tele, client_of(node, "shop") as shop:
        await tele.set_retention([TELE])
        late = policy_request((SHOP,), new_event_id(), 0)
        await shop._append_reserved(late, None)
        for request in (late, policy_request((), new_event_id(), 1)):  # its own change does conflict
            with pytest.raises(WrongExpectedVersion):
                await shop._append_reserved(request, None)
        _, _, etag = await http(node, "shop", "GET")
        await tele.set_retention([], replacing=[TELE])
        for status in (200, 412):
            assert (await http(node, "shop", "PUT", "", [], **{"If-Match": etag}))[0] == status


async def test_one_namespace_cannot_use_up_the_policies(node):
    many = [RetentionPolicy(f"shop-{number}", max_count=1) for number in range(POLICIES_MAX)]
    async with client_of(node, "shop") as shop:
        with pytest.raises(InvalidRequest):
            await shop.set_retention(many)


async def test_a_namespace_sees_its_holds_and_no_name_of_another(node):
    async def holds(client):
        return {(hold["group"], hold["prefix"]) for hold in (await client.cluster())["retention_holds"]}

    async def both_are_known():
        return len(await holds(root)) == 2

    async with (
        client_of(node, "") as root,
        client_of(node, "shop") as shop,
        client_of(node, "tele") as tele,
    ):
        for group, prefix in (("shop-mail", "shop-"), ("crm-copy", "tele-")):
            await define(root, group, prefix)
            await root.append(f"{prefix}1", [NewEvent.json("T", n) for n in range(3)])
        await root.set_retention([SHOP, TELE])
        await eventually(both_are_known)
        assert (await holds(shop), await holds(tele)) == ({("shop-mail", "shop-")}, {("$hidden", "tele-")})


async def test_one_namespace_cannot_take_every_http_worker(node, monkeypatch):
    async def join(team):
        headers, url = {"Authorization": f"Bearer {token_of(team).text}"}, f"{node.http}/v1/groups/{team}-g"
        body = {"prefixes": [f"{team}-"], "lease_ms": 600_000}
        async with session.post(f"{url}/members", json=body, headers=headers) as response:
            return response.status

    monkeypatch.setattr(workers, "MEMBERS_MAX", 2)
    async with aiohttp.ClientSession() as session:
        assert [await join(team) for team in ("shop", "shop", "tele")] == [201, 503, 201]


def test_the_commands_of_a_namespace_leave_the_others_alone(node, capsys, monkeypatch):
    def command(line):
        status, said = run(["retention", *line.split(), "--node", node.address]), capsys.readouterr()
        assert "tele" not in said.out + said.err
        return status

    monkeypatch.setenv(SECRET_VARIABLE, token_of("shop").text)
    with node.blocking_client() as root:
        with monkeypatch.context() as patch:  # store them as a restore does
            patch.setattr(StoredPolicies, "next_metadata", lambda self, resumes: SUSPENDED)
            root.set_retention([TELE])
        assert (command("set shop- --max-count 1 --yes"), command("list")) == (0, 0)
        assert root.retention() == [TELE, SHOP]
        assert command("resume --yes") != 0
        assert command("remove shop- --yes") == 0
        assert (root.retention(), root.is_retention_suspended()) == ([TELE], True)
