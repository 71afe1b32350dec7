"""The Helm chart: what it renders and what it rejects. `test_kubernetes` runs it."""

import os
import shutil
import sys
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import yaml

from integration.deploy.chart import (
    CHART,
    EVERYTHING,
    INSECURE,
    SECURE,
    mounted_config,
    options,
    render,
    template,
)
from integration.deploy.containers import Container, Network, Spec
from integration.deploy.tools import output, run, tool, wait_for
from tests.waiting import DEADLINE_S


@pytest.mark.parametrize("values", [INSECURE, SECURE, EVERYTHING], ids=["insecure", "secure", "everything"])
def test_the_chart_passes_lint(values: tuple[str, ...]) -> None:
    assert "0 chart(s) failed" in run(tool("helm"), "lint", "--strict", CHART, *options(*values))


@pytest.mark.parametrize(
    ("values", "named"),
    [
        (("insecure=true",), "image.repository"),
        (SECURE[:2], "users.existingSecret"),
        ((*SECURE, "users.file=- name: a"), "users.file"),
        ((*SECURE[:2], "users.file=- name: a", "serviceMonitor.enabled=true"), "serviceMonitor"),
        ((*INSECURE, "replicas=0"), "replicas"),
        ((*INSECURE, "replicas=65"), "replicas"),
        ((*INSECURE, "processes=22"), "processes"),
        ((*INSECURE, "processes=auto"), "processes"),
        ((*INSECURE, "replicaCount=3"), "replicaCount"),
        ((*INSECURE, "zones={a,b}"), "zones"),
        ((*INSECURE, "zones={a,b,c/d}"), "zones"),
        ((*INSECURE, "config.secret=in-plain-text"), "existingSecret"),
        ((*INSECURE, "config.reassign_after=1800"), "reassign_after"),
        ((*INSECURE, "config.scavenge.backup_wait=86400"), "backup_wait"),
        ((*INSECURE, "config.http.allowed_hosts=a"), "allowedHosts"),
        ((*INSECURE, "backup.destination=/tmp/shop"), "destination"),
        ((*INSECURE, "backup.destination=/backups/shop"), "backup.existingClaim"),
        ((*SECURE, "serviceMonitor.enabled=true"), "serviceMonitor.existingSecret"),
        ((*INSECURE, "restore.source=/backups/shop"), "restore.existingClaim"),
        (
            (*INSECURE, "restore.source=s3://b/shop/ --backup b", "backup.destination=s3://b/shop"),
            "backup.destination",
        ),
        ((*INSECURE, "restore.source=s3://b/shop --until 1h"), "source"),
        ((*INSECURE, "restore.source=s3://b/shop --id=n1"), "source"),
    ],
)
def test_wrong_values_are_rejected(values: tuple[str, ...], named: str) -> None:
    done = template(*values)
    assert done.returncode != 0
    assert named in done.stderr


def test_reassign_after_is_set_only_on_request_because_0_10_rejects_it() -> None:
    def config(*values: str) -> str:
        return render(*INSECURE, *values)["ConfigMap", "allsource"]["data"]["allsource.yaml"]

    assert "reassign_after" not in config()
    assert "reassign_after: never" in config("config.reassign_after=never")


def test_settings_restart_the_pods_and_replicas_do_not() -> None:
    def pod(*values: str) -> object:
        return render(*INSECURE, *values)["StatefulSet", "allsource"]["spec"]["template"]

    assert pod() == pod("replicas=5") != pod("config.suspicion_timeout=2s")
    assert pod() != pod("processes=1") != pod("processes=2") != pod("processes=3")


@pytest.mark.parametrize("value", ["config.suspicion_timeout=2s", "processes=2", "clusterDomain=other"])
def test_a_pod_gets_other_settings_only_at_its_turn(value: str) -> None:
    before, after = mounted_config(render(*INSECURE)), render(*INSECURE, value)
    assert ("ConfigMap", before["metadata"]["name"]) not in after
    assert mounted_config(after)["data"] == after["ConfigMap", "allsource"]["data"]


def test_the_pods_mount_the_users_file_of_the_values_and_do_not_restart_for_it(tmp_path: Path) -> None:
    file, pods = tmp_path / "users.yaml", []
    for quota in ("1GiB", "2GiB"):
        file.write_text(f"# the teams\n- {{namespace: shop, prefixes: [shop-], bytes: {quota}}}\n")
        values = (*options(*SECURE[:2]), f"--set-file=users.file={file}")
        rendered = yaml.safe_load_all(run(tool("helm"), "template", "allsource", CHART, *values))
        objects = {(one["kind"], one["metadata"]["name"]): one for one in rendered}
        pods.append(objects["StatefulSet", "allsource"]["spec"]["template"])
        (name,) = (
            one["secret"]["secretName"] for one in pods[-1]["spec"]["volumes"] if one["name"] == "users"
        )
        assert b64decode(objects["Secret", name]["data"]["users.yaml"]) == file.read_bytes()
        assert "../users/users.yaml" in mounted_config(objects)["data"]["allsource.yaml"]
    assert pods[0] == pods[1]


def test_running_pods_and_the_backup_get_the_new_list_of_nodes() -> None:
    values = (*INSECURE, "backup.destination=s3://bucket/shop")
    before, after = render(*values), render(*values, "replicas=4", "zones={a,b,c,a}")
    name = mounted_config(before)["metadata"]["name"]
    nodes = yaml.safe_load(after["ConfigMap", name]["data"]["allsource.yaml"])["nodes"]
    assert [node["zone"] for node in nodes] == ["a", "b", "c", "a"]
    job = after["CronJob", "allsource-backup"]["spec"]["jobTemplate"]["spec"]["template"]
    assert yaml.safe_load(job["metadata"]["annotations"]["allsource/config"])["nodes"] == nodes


@pytest.mark.parametrize(
    "key",
    [
        "resources",
        "podSecurityContext.runAsUser",
        "config.log",
        "shutdown.waitSeconds",
        "backup",
        "restore",
    ],
)
def test_a_null_can_be_reused(key: str, tmp_path: Path) -> None:
    """`--reuse-values` takes the release's merged values as the defaults, and applies the null again."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    section = defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    *parents, name = key.split(".")
    for parent in parents:
        section = section[parent]
    del section[name]
    (chart / "values.yaml").write_text(yaml.safe_dump(defaults))
    values = (*INSECURE, "existingSecret=own", f"{key}=null")
    assert render(*values, chart=chart) == render(*values)


def test_the_backup_has_requests_unless_its_resources_are_set() -> None:
    def resources(*values: str) -> dict:
        job = render(*INSECURE, "backup.destination=s3://b/shop", *values)["CronJob", "allsource-backup"]
        return job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["resources"]

    assert resources()["requests"].keys() == {"cpu", "memory"}
    assert resources("backup.resources.limits.cpu=50m") == {"limits": {"cpu": "50m"}}


def test_the_probes_and_the_hook_cover_every_process_of_a_pod(network: Network) -> None:
    objects = render(*INSECURE, "replicas=1", "processes=2", "shutdown.delaySeconds=0")
    (main,) = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]["containers"]
    etc = network.directory / "etc"
    etc.mkdir()
    (etc / "allsource.yaml").write_text(objects["ConfigMap", "allsource"]["data"]["allsource.yaml"])
    env = {"ALLSOURCE_NODE_ID": "allsource-0", "ALLSOURCE_CLUSTER_SECRET": "a-secret-for-this-test"}
    pod = network.start(Spec("allsource-0", env, {"/etc/allsource": etc}))
    network.publish({"allsource-0.allsource-nodes.shop.svc.cluster.local": pod.address})
    ready, live = (main[f"{kind}Probe"]["exec"]["command"] for kind in ("readiness", "liveness"))
    wait_for(lambda: pod.exec(*ready).returncode == 0, "a ready pod")
    output(pod.exec(*live))
    output(pod.exec(*main["lifecycle"]["preStop"]["exec"]["command"]))

    assert pod.exec(*ready[:-1], "3").returncode == 1, "a third node does not listen"
    output(pod.exec(*live[:-1], "3"))
    assert pod.stop() == 0


MONITORED = (*SECURE, "serviceMonitor.enabled=true", "serviceMonitor.existingSecret=token")


def test_the_service_monitor_selects_each_node_once() -> None:
    assert not {"ServiceMonitor", "CronJob"} & {kind for kind, _ in render(*SECURE)}
    objects = render(*MONITORED, "processes=3")
    monitor = objects["ServiceMonitor", "allsource"]["spec"]
    services = [one for (kind, _), one in objects.items() if kind == "Service"]
    wanted = monitor["selector"]["matchLabels"].items()
    (service,) = (one for one in services if wanted <= one["metadata"]["labels"].items())
    assert service["metadata"]["labels"][monitor["jobLabel"]] == "allsource"
    (main,) = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]["containers"]
    numbers = {port["name"]: port["containerPort"] for port in main["ports"]}
    targets = {port["name"]: numbers[port["targetPort"]] for port in service["spec"]["ports"]}
    assert [targets[endpoint["port"]] for endpoint in monitor["endpoints"]] == [8101, 8102, 8103]
    assert len({endpoint["relabelings"][0]["replacement"] for endpoint in monitor["endpoints"]}) == 3
    # The API server would add a missing one, and Argo CD compares lists of a custom resource as a whole.
    assert all("action" in rule for endpoint in monitor["endpoints"] for rule in endpoint["relabelings"])


def test_peers_can_resolve_a_pod_that_is_not_ready() -> None:
    objects = render(*INSECURE)
    name = objects["StatefulSet", "allsource"]["spec"]["serviceName"]
    assert objects["Service", name]["spec"]["publishNotReadyAddresses"]
    assert f"host: allsource-1.{name}." in objects["ConfigMap", "allsource"]["data"]["allsource.yaml"]


def test_the_cron_job_and_the_service_monitor_reach_a_secured_node(network: Network) -> None:
    objects = render(*MONITORED, "replicas=1", "backup.destination=/backups/shop", "backup.existingClaim=b")
    job = objects["CronJob", "allsource-backup"]["spec"]["jobTemplate"]["spec"]["template"]
    assert (
        not objects["Service", "allsource"]["spec"]["selector"].items() <= job["metadata"]["labels"].items()
    )
    (main,) = job["spec"]["containers"]
    env = {one["name"]: one.get("value", f"the-value-of-{one['name']}") for one in main["env"]}
    etc = network.directory / "etc"
    (etc / "config").mkdir(parents=True)
    config = etc / "config" / "allsource.yaml"
    config.write_text(objects["ConfigMap", "allsource"]["data"]["allsource.yaml"])
    command, outside = [sys.executable, "-m", "allsource"], os.environ | env
    run(*command, "certs", "init", config, "--name", "allsource.shop.svc", env=outside)
    token = run(
        *command, "users", "add", config, "prometheus", "--role", "ops", "--file-only", env=outside
    ).strip()
    run("chown", "-R", "10001", etc)
    node = network.start(Spec("allsource-0", env, {"/etc/allsource": etc}))
    network.publish({"allsource-0.allsource-nodes.shop.svc.cluster.local": node.address})

    (endpoint,) = objects["ServiceMonitor", "allsource"]["spec"]["endpoints"]
    name, ca = (
        endpoint["tlsConfig"]["serverName"],
        etc / "tls" / endpoint["tlsConfig"]["ca"]["secret"]["key"],
    )
    scrape = ["--resolve", f"{name}:8101:{node.address}", "--cacert", ca, "--oauth2-bearer", token]
    url = f"{endpoint['scheme']}://{name}:8101/metrics"
    wait_for(lambda: "\nallsource_ready 1" in network.curl(*scrape, url)[1], "the metrics of a ready node")

    paths = {one["name"]: one["mountPath"] for one in main["volumeMounts"]}
    volume = paths.pop("backups")
    mounts = {path: etc / folder for folder, path in paths.items()}
    assert network.start(Spec("job", env, mounts, volume, main["command"])).wait() == 0
    assert any((network.directory / "volume-job/shop/verified").iterdir())
    run(*command, "backup", "verify", network.directory / "volume-job/shop")


def test_the_grace_period_covers_the_hook_but_does_not_delay_the_restart_of_a_hung_node() -> None:
    objects = render(*INSECURE, "shutdown.waitSeconds=600", "shutdown.delaySeconds=0")
    pod = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["lifecycle"]["preStop"]["exec"]["command"][-2:] == ["600", "0"]
    assert pod["terminationGracePeriodSeconds"] == 630
    assert container["livenessProbe"]["terminationGracePeriodSeconds"] == 30


def test_a_long_release_name_and_large_numbers_make_a_valid_config(tmp_path: Path) -> None:
    values = tmp_path / "values.yaml"  # Helm reads the numbers of a file as floats
    values.write_text("replicas: 15\nconfig: {limits: {queue_capacity: 2000000}}")
    text = run(tool("helm"), "template", "r" * 53, CHART, "-f", values, *options(*INSECURE))
    config = next(one for one in yaml.safe_load_all(text) if one["kind"] == "ConfigMap")
    (tmp_path / "allsource.yaml").write_text(config["data"]["allsource.yaml"])
    env = {**os.environ, "ALLSOURCE_CLUSTER_SECRET": "a-secret-for-this-test"}
    assert "2000000" in run(
        sys.executable, "-m", "allsource", "config", "check", tmp_path / "allsource.yaml", env=env
    )


@pytest.mark.parametrize(
    ("responses", "seconds", "fails"),
    [
        ([200], 5, False),
        ([404], 5, False),  # only 503 asks to wait
        ([503, 503, 200], 7, False),
        ([TimeoutError(), TimeoutError(), 503, TimeoutError(), 200], 9, False),
        ([TimeoutError()] * 3, 8, False),
        ([503, ConnectionRefusedError()], 1, False),
        ([503] * 11, 15, True),
    ],
)
def test_the_hook_waits_only_while_that_helps(responses: list, seconds: int, *, fails: bool) -> None:
    """The hook may wait for 10 seconds, and then delays by 5. Its clock is simulated."""
    hook: dict = {"__name__": "hook"}
    exec((CHART / "files/pre_stop.py").read_text(), hook)  # an import would leave bytecode in the chart
    slept: list[float] = []
    hook["time"] = SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept))
    hook["ask"] = Mock(side_effect=responses)
    failure = hook["main"]("HTTP", "127.0.0.1", 10, 5)
    assert (hook["ask"].call_count, sum(slept), bool(failure)) == (len(responses), seconds, fails)


def test_the_hooks_stop_waiting_when_all_pods_are_deleted(network: Network) -> None:
    """Each pod's node says that a quorum depends on it, as it does while a third pod is missing."""
    objects = render(*INSECURE, "shutdown.delaySeconds=0")
    (main,) = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]["containers"]
    hook = main["lifecycle"]["preStop"]["exec"]["command"]
    node = (
        "from http.server import *\n"
        "class Node(BaseHTTPRequestHandler):\n"
        "    def do_GET(self): self.send_error(503)\n"
        "HTTPServer(('', 8101), Node).serve_forever()"
    )
    command = ["tini", "--", "python", "-c", node]
    first, second = (network.start(Spec(f"allsource-{n}", {}, command=command)) for n in (1, 2))
    for pod in (first, second):
        wait_for(lambda pod=pod: network.curl(f"http://{pod.address}:8101")[0] == 503, "a node")

    def publish(*pods: Container) -> None:
        lines = (f"{pod.address} allsource-nodes.shop.svc.cluster.local\n" for pod in pods)
        with network.hosts.open("r+") as file:
            file.write("".join(lines).ljust(200, "\n"))

    publish(second, first)
    with ThreadPoolExecutor() as threads:
        try:
            waiting = threads.submit(first.exec, *hook)
            wait_for(lambda: first.log().count("GET /health/stoppable") > 1, "the hook to ask again")
            assert not waiting.done()
            output(second.exec(*hook))
            publish(first)
            output(waiting.result(DEADLINE_S))
        finally:
            first.stop()


@pytest.mark.parametrize(
    ("responses", "status"),
    [
        ([200, 200, ConnectionRefusedError()], 200),
        ([200, 503, ConnectionRefusedError()], 503),
        ([ConnectionRefusedError(), 503, ConnectionRefusedError()], 503),
        ([TimeoutError(), 503, ConnectionRefusedError()], 503),
        ([200, 200, 503, ConnectionRefusedError()], 503),  # `processes` was lowered
    ],
)
def test_the_hook_waits_for_any_node_of_the_pod(responses: list, status: int) -> None:
    hook: dict = {"__name__": "hook"}
    exec((CHART / "files/pre_stop.py").read_text(), hook)
    hook["ask"] = Mock(side_effect=responses)
    assert hook["ask_all"]("HTTP", 2) == status
    assert [call.args[1] for call in hook["ask"].call_args_list] == list(range(8101, 8101 + len(responses)))
