"""The chart's optional objects: the alert rules, the network policy and the pod of `helm test`."""

import os
import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from allsource.config.resources import KEEP_FREE_VARIABLE
from integration.deploy.chart import CHART, INSECURE, SECURE, options, render, template
from integration.deploy.containers import IMAGE, Network, Spec
from integration.deploy.tools import DEPLOY, output, run, tool

RULES = (*INSECURE, "serviceMonitor.enabled=true", "prometheusRule.enabled=true")
POLICY = (*INSECURE, "networkPolicy.enabled=true")
TEST = "helmTest.enabled=true"
ALL = (*RULES, *POLICY, TEST)
OPERATORS = {"and", "or", "unless", "count", "sum", "min", "max"}
KINDS = {"PrometheusRule", "NetworkPolicy", "Pod"}


def rendered(chart: Path, *arguments: str, release: str = "allsource") -> dict[str, dict]:
    """The objects by kind."""
    text = run(tool("helm"), "template", release, chart, *arguments)
    return {one["kind"]: one for one in yaml.safe_load_all(text)}


def test_each_is_off_by_default_and_with_the_values_of_an_earlier_chart(tmp_path: Path) -> None:
    assert not KINDS & rendered(CHART, *options(*INSECURE)).keys()
    chart = shutil.copytree(CHART, tmp_path / "chart")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    for key in ("prometheusRule", "networkPolicy", "helmTest"):
        del values[key]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    assert not KINDS & rendered(chart, *options(*INSECURE)).keys()
    assert rendered(chart, *options(*ALL)).keys() >= KINDS


def test_a_packaged_chart_has_every_shipped_alert_and_each_reads_only_its_release(tmp_path: Path) -> None:
    run(tool("helm"), "package", CHART, "--destination", tmp_path)
    (package,) = tmp_path.glob("*.tgz")
    rule = rendered(package, *options(*RULES, "prometheusRule.labels.release=mine"))["PrometheusRule"]
    assert rule["metadata"]["labels"]["release"] == "mine"
    (group,) = rule["spec"]["groups"]
    (shipped,) = yaml.safe_load((DEPLOY / "prometheus/alerts.yaml").read_text())["groups"]
    own = 'namespace="shop",service="allsource-nodes"'
    for made, source in zip(group["rules"], shipped["rules"], strict=True):
        plain = made["expr"].replace(f"{{{own}}}", "").replace(f"{own},", "")
        assert {**made, "expr": plain, "labels": {"severity": made["labels"]["severity"]}} == source
        rest = re.sub(rf"\w+\{{{own}.*?\}}|\b(by|on|group_left) \(.*?\)|\w+\(", " ", made["expr"])
        assert set(re.findall(r"\b[a-zA-Z_]\w*", rest)) <= OPERATORS, "a selector reads all releases"


def test_the_rules_need_the_service_monitor() -> None:
    assert "serviceMonitor.enabled" in template(*INSECURE, "prometheusRule.enabled=true").stderr


def test_only_the_release_that_fails_alerts_and_only_once(tmp_path: Path) -> None:
    """The releases share their name or their namespace with the first, whose node dies."""
    files, series = [], []
    for namespace, release in (("shop", "allsource"), ("test", "allsource"), ("shop", "allsource-b")):
        objects = rendered(CHART, *options(*RULES), "--namespace", namespace, release=release)
        files.append(str(tmp_path / f"{namespace}-{release}.yaml"))
        Path(files[-1]).write_text(yaml.safe_dump(objects["PrometheusRule"]["spec"]))
        job = objects["ServiceMonitor"]["metadata"]["labels"][objects["ServiceMonitor"]["spec"]["jobLabel"]]
        target = f'job="{job}",namespace="{namespace}",service="{release}-nodes"'
        target += f',instance="{namespace}/{release}-0"'
        up, info = ("1x10", "1x10") if series else ("1 1 0x8", "1 1 stale")
        series.append({"series": f"up{{{target}}}", "values": up})
        series.append({"series": f'allsource_node_info{{{target},cluster="{release}"}}', "values": info})
    by = 'namespace="shop",service="allsource-nodes"'
    firing = {
        "expr": "count by (alertname, namespace, service) (ALERTS)",
        "eval_time": "9m",
        "exp_samples": [
            {"labels": f'{{alertname="{name}",{by}}}', "value": 1}
            for name in ("AllsourceNodeDown", "AllsourceNoNodeUp")
        ],
    }
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": files, "tests": [case]}))
    assert "SUCCESS" in run(tool("promtool"), "test", "rules", tmp_path / "test.yaml")


def admits(policy: dict, labels: dict[str, str], port: int) -> bool:
    """Whether a pod of the same namespace may connect."""
    return any(
        (
            not rule.get("from")
            or any(peer["podSelector"]["matchLabels"].items() <= labels.items() for peer in rule["from"])
        )
        and (not rule.get("ports") or {"port": port} in rule["ports"])
        for rule in policy["spec"]["ingress"]
    )


@pytest.mark.parametrize("is_listed", [False, True])
def test_the_policy_admits_the_release_and_those_that_are_listed(*, is_listed: bool) -> None:
    listed = [
        f"networkPolicy.{key}[0].podSelector.matchLabels.is={key}" for key in ("clients", "monitoring")
    ]
    values = (*POLICY, TEST, "processes=3", "backup.destination=s3://b/p", *(listed if is_listed else ()))
    objects = rendered(CHART, *options(*values))
    policy, node = objects["NetworkPolicy"], objects["StatefulSet"]["spec"]["template"]
    own = [node, objects["CronJob"]["spec"]["jobTemplate"]["spec"]["template"], objects["Pod"]]
    selector = policy["spec"]["podSelector"]["matchLabels"].items()
    assert [selector <= pod["metadata"]["labels"].items() for pod in own] == [True, False, False]
    for port in node["spec"]["containers"][0]["ports"]:
        number, is_http = port["containerPort"], port["name"].startswith("http")
        assert all(admits(policy, pod["metadata"]["labels"], number) for pod in own)
        assert not admits(policy, {**node["metadata"]["labels"], "app.kubernetes.io/instance": "b"}, number)
        assert admits(policy, {"is": "clients"}, number) == is_listed
        assert admits(policy, {"is": "monitoring"}, number) == (is_listed and is_http)


def test_the_test_pod_is_restricted_and_no_service_selects_it() -> None:
    objects = render(*SECURE, TEST)
    pod = objects["Pod", "allsource-test"]
    assert pod["metadata"]["annotations"]["helm.sh/hook"] == "test"
    for name in ("allsource", "allsource-nodes"):
        assert not objects["Service", name]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    node, (main,) = (
        objects["StatefulSet", "allsource"]["spec"]["template"]["spec"],
        pod["spec"]["containers"],
    )
    assert pod["spec"]["securityContext"] == node["securityContext"]
    assert main["securityContext"] == node["containers"][0]["securityContext"]
    assert main["resources"]["requests"].keys() == {"cpu", "memory"}
    (volume,) = pod["spec"]["volumes"]
    assert [item["key"] for item in volume["secret"]["items"]] == ["nodes-ca.pem"]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ((), {"MILLICORES": ("requests.cpu", "1m"), "BYTES": ("requests.memory", "1")}),
        (("resources=null",), {"MILLICORES": ("requests.cpu", "1m"), "BYTES": ("requests.memory", "1")}),
        (("resources.limits.memory=8Gi",), {"MILLICORES": ("requests.cpu", "1m")}),
    ],
)
def test_a_pod_learns_each_request_that_has_no_limit(values: tuple[str, ...], expected: dict) -> None:
    pod = render(*INSECURE, *values)["StatefulSet", "allsource"]["spec"]["template"]["spec"]
    assert expected == {
        one["name"].removeprefix("ALLSOURCE_REQUESTED_"): (source["resource"], source["divisor"])
        for one in pod["containers"][0]["env"]
        if (source := one.get("valueFrom", {}).get("resourceFieldRef"))
    }


@pytest.mark.parametrize(
    ("values", "percent"), [((), 15), (("eviction=null",), 15), (("eviction.thresholdPercent=0",), 0)]
)
def test_a_node_leaves_the_kubelets_disk_its_threshold(values: tuple[str, ...], percent: int) -> None:
    pod = render(*INSECURE, *values)["StatefulSet", "allsource"]["spec"]["template"]["spec"]
    (main,) = pod["containers"]
    kubelets_file = main.get("terminationMessagePath", "/dev/termination-log")
    assert {"name": KEEP_FREE_VARIABLE, "value": f"{percent}%:{kubelets_file}"} in main["env"]


def test_a_backup_and_a_restore_leave_that_threshold_too() -> None:
    objects = render(*INSECURE, "backup.destination=s3://b/new", "restore.source=s3://b/old")
    backup = objects["CronJob", "allsource-backup"]["spec"]["jobTemplate"]
    for job in (backup, objects["Job", "allsource-restore-0"]):
        (main,) = job["spec"]["template"]["spec"]["containers"]
        assert {"name": KEEP_FREE_VARIABLE, "value": "15%:/dev/termination-log"} in main["env"]


def as_a_secret_volume(folder: Path) -> None:
    """Give the files the links, the owner and the mode that a kubelet gives them."""
    files = list(folder.iterdir())
    (folder / "..2027_01_01").mkdir()
    (folder / "..data").symlink_to("..2027_01_01")
    folder.chmod(0o755)
    for file in files:
        os.chown(file, 0, IMAGE.gid)
        file.chmod(0o440)
        file.rename(folder / "..data" / file.name)
        file.symlink_to(f"..data/{file.name}")


def test_the_test_pod_and_certs_check_pass_on_a_secured_pod(network: Network) -> None:
    objects = render(*SECURE, TEST, "replicas=1", "processes=2", "config.partitions=2")
    etc = network.directory / "etc"
    (etc / "config").mkdir(parents=True)
    config = etc / "config" / "allsource.yaml"
    config.write_text(objects["ConfigMap", "allsource"]["data"]["allsource.yaml"])
    env = {"ALLSOURCE_CLUSTER_SECRET": "long-enough-secret", "ALLSOURCE_NODE_ID": "allsource-0"}
    command, outside = [sys.executable, "-m", "allsource"], os.environ | env
    run(*command, "certs", "init", config, env=outside)
    run(*command, "users", "add", config, "app", "--role", "read", "--file-only", env=outside)
    as_a_secret_volume(etc / "tls")
    as_a_secret_volume(etc / "users")
    env["ALLSOURCE_CONFIG"] = "/etc/allsource/config/allsource.yaml"
    node = network.start(Spec("allsource-0", env, {"/etc/allsource": etc}))
    service, host = "allsource.shop.svc.cluster.local", "allsource-0.allsource-nodes.shop.svc.cluster.local"
    network.publish({service: node.address, host: node.address})

    (main,) = objects["Pod", "allsource-test"]["spec"]["containers"]
    mounts = {one["mountPath"]: etc / one["name"] for one in main["volumeMounts"]}
    test = Spec("test", {}, mounts, command=main["command"])
    assert network.start(test).wait() == 0
    output(node.exec("allsource", "certs", "check"))
    assert "chmod" not in node.log()

    network.publish_only({host: node.address})
    failed = network.start(replace(test, command=["0" if word == "60" else word for word in test.command]))
    assert failed.wait() == 1
    assert service in failed.log()
    assert host not in failed.log()
