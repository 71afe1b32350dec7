"""The Helm chart: its checks, its pods in namespaces, and its upgrades against a real API server."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from integration.deploy.chart import (
    CHART,
    INSECURE,
    NAMESPACE,
    SECURE,
    Kubelet,
    options,
    render,
    template,
)
from integration.deploy.containers import Network
from integration.deploy.tools import ROOT, attempt, output, run, tool, wait_for
from tests.examples import fenced, page

EVERYTHING = (
    *SECURE,
    *("tls.clientCertificates=true", "existingSecret=own", "antiAffinity.mode=preferred", "replicas=5"),
    *("image.pullSecrets={pull}", "nodeSelector.disk=ssd", "tolerations[0].operator=Exists"),
    *("priorityClassName=high", "podLabels.team=a", "podAnnotations.a=b", "service.annotations.a=b"),
    *("extraEnv[0].name=A", "extraEnv[0].value=b", "persistence.storageClass=fast"),
    "allowedHosts={events.example}",
)


@pytest.mark.parametrize("values", [INSECURE, SECURE, EVERYTHING], ids=["insecure", "secure", "everything"])
def test_the_chart_passes_lint(values: tuple[str, ...]) -> None:
    assert "0 chart(s) failed" in run(tool("helm"), "lint", "--strict", CHART, *options(*values))


@pytest.mark.parametrize(
    ("values", "named"),
    [
        (("insecure=true",), "image.repository"),
        (SECURE[:2], "users.existingSecret"),
        ((*INSECURE, "replicas=0"), "replicas"),
        ((*INSECURE, "replicas=16"), "replicas"),
        ((*INSECURE, "replicaCount=3"), "replicaCount"),
        ((*INSECURE, "config.secret=in-plain-text"), "existingSecret"),
        ((*INSECURE, "config.http.allowed_hosts=a"), "allowedHosts"),
    ],
)
def test_wrong_values_are_rejected(values: tuple[str, ...], named: str) -> None:
    done = template(*values)
    assert done.returncode != 0
    assert named in done.stderr


def test_settings_restart_the_pods_and_replicas_do_not() -> None:
    def pod(*values: str) -> object:
        return render(*INSECURE, *values)["StatefulSet", "allsource"]["spec"]["template"]

    assert pod() == pod("replicas=5") != pod("config.suspicion_timeout=2s")


def test_a_long_release_name_and_large_numbers_make_a_valid_config(tmp_path: Path) -> None:
    values = tmp_path / "values.yaml"  # Helm reads the numbers of a file as floats
    values.write_text("replicas: 15\nconfig: {limits: {queue_capacity: 2000000}}")
    text = run(tool("helm"), "template", "r" * 53, CHART, "-f", values, *options(*INSECURE))
    (config,) = (one for one in yaml.safe_load_all(text) if one["kind"] == "ConfigMap")
    (tmp_path / "allsource.yaml").write_text(config["data"]["allsource.yaml"])
    env = {**os.environ, "ALLSOURCE_CLUSTER_SECRET": "a-secret-for-this-test"}
    assert "2000000" in run(
        sys.executable, "-m", "allsource", "config", "check", tmp_path / "allsource.yaml", env=env
    )


def start(network: Network, objects) -> Kubelet:
    """Start all pods. Their names resolve only after they are live."""
    kubelet = Kubelet(network, objects)
    specification = objects["StatefulSet", "allsource"]["spec"]
    assert specification["podManagementPolicy"] == "Parallel"
    for ordinal in range(specification["replicas"]):
        kubelet.start(ordinal)
    wait_for(lambda: kubelet.passes("startup"), "the startup probes")
    assert kubelet.passes("liveness")
    assert not kubelet.passes("readiness", 0)
    kubelet.publish()
    wait_for(lambda: kubelet.passes("readiness"), "the readiness probes")
    return kubelet


def test_a_cluster_grows_and_shrinks_with_replicas(network: Network) -> None:
    values = (*INSECURE, "config.partitions=4")
    kubelet = start(network, render(*values))
    pods = kubelet.pods
    output(pods[0].exec("allsource", "append", "order-1", '"kept"'))

    def scale(replicas: int) -> None:
        objects = render(*values, f"replicas={replicas}")
        del objects["Secret", "allsource"]  # an upgrade keeps it
        kubelet.apply(objects)

    def leads_partitions() -> bool:
        metrics = network.curl(f"http://{pods[3].address}:8101/metrics")[1].splitlines()
        return any(
            line.startswith("allsource_partition_leads{") and line.endswith(" 1.0") for line in metrics
        )

    scale(4)
    kubelet.start(3)
    kubelet.publish()
    wait_for(lambda: kubelet.passes("readiness") and leads_partitions(), "the fourth node to join")

    output(pods[0].exec("allsource", "cluster", "remove", "allsource-3", "--yes"))
    wait_for(lambda: pods[3].status() is not None, "the removed node to exit")
    assert pods.pop(3).status() == 77
    scale(3)
    assert pods[0].stop() == 0
    assert "kept" in output(pods[1].exec("allsource", "read", "order-1", "--timeout", "30"))


@pytest.fixture
def kubeconfig(network: Network) -> Iterator[Path]:
    """An API server in the test's network namespace. It validates and stores objects, but runs no pod."""
    here = network.directory
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    (here / "accounts.key").write_bytes(key)
    (here / "tokens.csv").write_text("test-token,admin,admin,system:masters\n")
    server = {"server": "https://10.89.0.254:6443", "certificate-authority": f"{here}/api/apiserver.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": "test-token"}}],
        "contexts": [
            {"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}
        ],
        "current-context": "test",
    }
    (here / "kubeconfig").touch(mode=0o600)
    (here / "kubeconfig").write_text(yaml.safe_dump(config))
    etcd = [tool("etcd"), f"--data-dir={here}/etcd", "--unsafe-no-fsync", "--log-level=error"]
    api = [
        tool("kube-apiserver"),
        "--etcd-servers=http://127.0.0.1:2379",
        "--advertise-address=10.89.0.254",
        "--service-cluster-ip-range=10.90.0.0/24",
        f"--cert-dir={here}/api",
        f"--token-auth-file={here}/tokens.csv",
        "--service-account-issuer=test",
        f"--service-account-key-file={here}/accounts.key",
        f"--service-account-signing-key-file={here}/accounts.key",
    ]
    with ExitStack() as stack:
        for command in (etcd, api):
            stack.callback(stack.enter_context(subprocess.Popen(network.inside(*command))).kill)
        ready = ["--insecure", "-H", "authorization: Bearer test-token", "https://127.0.0.1:6443/readyz"]
        wait_for(lambda: network.curl(*ready)[0] == 200, "the API server")
        yield here / "kubeconfig"


def test_upgrades_keep_the_secrets_and_refuse_an_unconfirmed_scale_down(
    network: Network, kubeconfig: Path
) -> None:
    def call(name: str, *arguments: str | Path):
        env = {"KUBECONFIG": str(kubeconfig), "HOME": str(network.directory)}
        return attempt(*network.inside(tool(name), *arguments), env=env)

    def deploy(*values: str, release: str = "allsource"):
        return call("helm", "upgrade", "--install", release, CHART, *options(*values))

    def get(name: str):
        return json.loads(output(call("kubectl", "get", name, "-o", "json")))

    output(call("kubectl", "create", "namespace", NAMESPACE))
    output(call("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/warn=restricted"))
    installed = deploy(*SECURE)
    output(installed)
    assert "PodSecurity" not in installed.stderr
    secrets = get("secret/allsource")["data"]
    assert len(set(secrets.values())) == 2

    output(deploy(*SECURE, "replicas=4", "image.tag=next"))
    assert "scaleDownTo=3" in deploy(*SECURE).stderr
    assert get("statefulset/allsource")["spec"]["replicas"] == 4
    output(deploy(*SECURE, "scaleDownTo=3"))
    assert get("statefulset/allsource")["spec"]["replicas"] == 3
    assert get("secret/allsource")["data"] == secrets

    output(call("helm", "uninstall", "allsource"))
    output(deploy(*SECURE))
    assert get("secret/allsource")["data"] == secrets

    output(deploy(*EVERYTHING, release="r" * 53))


def test_the_secure_cluster_of_the_manual_survives_a_new_pod_address(
    network: Network, kubeconfig: Path
) -> None:
    _, *production, _ = fenced(page("operating/kubernetes"), "sh")
    programs = [str(Path(one).parent) for one in (tool("helm"), tool("kubectl"), sys.executable)]
    env = {"KUBECONFIG": str(kubeconfig), "HOME": str(network.directory), "IMAGE": "allsource"}
    env["PATH"] = ":".join([*programs, "/usr/bin", "/bin"])
    run(*network.inside("bash", "-ec", "".join(production)), cwd=ROOT, env=env)
    listed = run(
        *network.inside("kubectl", "get", "statefulset,service,configmap,secret", "-o", "json"), env=env
    )
    objects = {(one["kind"], one["metadata"]["name"]): one for one in json.loads(listed)["items"]}
    work = network.directory / "allsource-shop"

    kubelet = start(network, objects)
    pods = kubelet.pods
    assert pods[0].is_healthy()  # the image's health check, with TLS
    assert '"peer": "127.0.0.1"' not in pods[0].log()  # which causes no warning
    output(pods[0].exec("allsource", "append", "order-1", '"before"'))

    pods[1].stop(signal.SIGKILL)
    network.disconnect(pods[1])
    output(pods[0].exec("allsource", "append", "order-1", '"during"', "--timeout", "30"))
    kubelet.start(1)
    wait_for(lambda: kubelet.passes("startup", 1), "the new pod")
    kubelet.publish()
    wait_for(lambda: kubelet.passes("readiness"), "the new pod to catch up")
    assert pods[0].stop() == 0  # from here on, every quorum includes the new pod

    service = f"allsource.{NAMESPACE}.svc"
    read = ["--resolve", f"{service}:8101:{pods[1].address}", "--cacert", work / "tls/nodes-ca.pem"]
    read.append(f"https://{service}:8101/v1/streams/order-1/events")
    assert network.curl(*read)[0] == 401
    token = (work / "app.token").read_text().strip()
    read += ["-H", f"authorization: Bearer {token}"]
    wait_for(lambda: network.curl(*read)[0] == 200, "a read")
    assert [event["data"] for event in json.loads(network.curl(*read)[1])["events"]] == ["before", "during"]

    network.publish({service: pods[2].address})
    native = ["--node", f"{service}:7101", "--ca", "/etc/allsource/tls/nodes-ca.pem", "--timeout", "30"]
    assert "during" in output(
        pods[1].exec("env", f"ALLSOURCE_SECRET={token}", "allsource", "read", "order-1", *native)
    )
