"""The step that changes the users, and the clause that every node follows (rules 59 to 63)."""

from http import HTTPStatus

import aiohttp

from tests.lifecycle.steps import needs_nodes, step
from tests.lifecycle.world import World, expect, require


@step(2)
async def replace_user(world: World) -> None:
    """Remove the user of the previous such step, if this cluster has it, and add another."""
    needs_nodes(world)
    config = world.cluster.config
    listed = {each["user"] for each in await world.json("users", "list", config, connects=False)}
    for name in listed & world.tokens.keys():
        await world.run("users", "remove", config, name, connects=False)
    name = f"visitor-{len(world.tokens)}"
    added = await world.run("users", "add", config, name, "--role", "read", connects=False)
    world.tokens[name] = added.stdout.strip()
    await check_users(world)


@step(2)
async def check_users(world: World) -> None:
    """No node accepts a removed user, and all agree on the newest one, which a restore can lose."""
    needs_nodes(world)

    async def statuses(token: str) -> set[int]:
        found = set()
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as http:
            for node in world.cluster.running.keys() - world.cluster.second_processes:
                entry = world.cluster.members[node]
                async with http.get(f"http://{entry['host']}:{entry['http_port']}/v1/me") as response:
                    found.add(response.status)
        return found

    async def nodes_agree() -> None:
        tokens = list(world.tokens.values())
        for token in tokens[:-1]:
            require(HTTPStatus.OK not in await statuses(token), "a node accepts a removed user")
        for token in tokens[-1:]:
            found = await statuses(token)
            is_lost = len(world.clusters) > 1 and found == {HTTPStatus.UNAUTHORIZED}
            expect(found == {HTTPStatus.OK} or is_lost, f"the newest user gets {found}")

    await world.eventually(nodes_agree)
