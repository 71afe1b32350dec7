"""A cluster is lost, and a new one is restored from its checkpoints."""

import json
import re
from pathlib import Path
from typing import Any

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import free_ports
from allsource.cli.drill.readback import read_back
from integration.harness import Clusters, append_body, ask, end, shell, written_to
from tests.examples import fenced, page, replaced
from tests.support.checkpoint_commands import allsource, copy_of
from tests.support.example_programs import EXAMPLE

SEED = 20261218


async def logs_of(cluster: ClusterProcess) -> list[list[dict[str, Any]]]:
    """All events of a cluster, by partition, as its first node returns them."""
    found = []
    for partition in range(cluster.settings.partitions):
        status, page = await ask(cluster, "n1", f"/v1/partitions/{partition}/events?limit=10000")
        assert status == 200, page
        found.append(page["events"])
    return found


async def test_a_restored_cluster_has_every_event_at_its_position(clusters: Clusters) -> None:
    old = await clusters.start(3, "old")
    assert (await ask(old, "n1", "/v1/streams/kept/events", append_body()))[0] == 201
    async with written_to(old, SEED):
        made = await allsource("checkpoint", "--config", old.config, "last", "--json")
        assert made.returncode == 0, made.stdout + made.stderr
    assert (await ask(old, "n1", "/v1/streams/late/events", append_body()))[
        0
    ] == 201  # it is in no checkpoint
    before = await logs_of(old)
    for node_id in old.ids:
        assert await end(old, node_id) == 0

    new = await clusters.adopt(clusters.config(3, "new"))
    copies = [copy_of(old, node_id, "last") for node_id in old.ids]
    done = await allsource("restore", *copies, "--into", new.config, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    await new.start_all()
    after = await logs_of(new)
    assert sum(map(len, after)) == json.loads(done.stdout)["events"] > 0
    for partition, events in enumerate(after):
        assert events == before[partition][: len(events)], f"partition {partition}"

    copies = await read_back(new)
    assert copies.faults == []  # all replicas agree
    goes_on = append_body(expected_version=1)
    assert (await ask(new, "n2", "/v1/streams/kept/events", goes_on))[0] == 201
    assert (await ask(new, "n3", "/v1/streams/late/events", append_body(expected_version="no_stream")))[
        0
    ] == 201


async def test_a_cluster_with_tls_and_users_is_restored_as_documented(
    clusters: Clusters, tmp_path: Path
) -> None:
    (tmp_path / "config").mkdir()
    old, ports = f"config/{EXAMPLE.name}", free_ports(6)
    text = re.sub(r"port: \d+", lambda _: f"port: {ports.pop()}", EXAMPLE.read_text())
    text = replaced(text, {"anonymous: allow": "users_file: users/three-nodes-tls.yaml"})
    (tmp_path / old).write_text(f"{text}partitions: 2\n")
    await shell(
        f"""set -e; umask 077
        allsource certs init {old}
        allsource users add {old} backup --role admin > backup.token
        allsource users add {old} orders --role append > orders.token
        allsource users add {old} billing --role read --certificate
        allsource certs client {old} billing --out .""",
        tmp_path,
    )
    cluster = await clusters.adopt(tmp_path / old)
    await cluster.start_all()
    as_orders = "--type Placed --secret-file orders.token"
    await shell(f"allsource append order-1 1 {as_orders} --config {old}", tmp_path)
    await shell(f"allsource backup backups/shop --secret-file backup.token --config {old}", tmp_path)
    cluster.kill()

    (steps,) = [one for one in fenced(page("operating/backup-and-restore"), "console") if old in one]
    *lines, launch = [line.removeprefix("$ ") for line in steps.splitlines()]
    restored = json.loads(await shell(" && ".join(lines) + " --json", tmp_path))
    assert (restored["consistent_cut"], restored["before_start"]) == (True, [])
    new = launch.split()[-1]
    await (await clusters.adopt(tmp_path / new)).start_all()
    await shell(f"allsource append order-1 2 {as_orders} --config {new}", tmp_path)
    as_billing = "--ca config/certs/three-nodes-tls/nodes-ca.pem --cert billing.pem --key billing.key"
    assert (
        len((await shell(f"allsource read order-1 {as_billing} --config {new}", tmp_path)).splitlines())
        == 2
    )
