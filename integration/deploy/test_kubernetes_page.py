"""Follows the manual's Kubernetes page on a real Kubernetes, while an application appends events.

It is one test, because a cluster is slow to start. Each function is one stage. `cluster.py` says how to
name a cluster. Without one, the test starts its own (`machine.py`).
"""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from allsource.storage.model.partition import partition_of
from integration.deploy.cluster import PATIENCE_S, TIMEOUT, Cluster, Target, named_target
from integration.deploy.containers import IMAGE
from integration.deploy.images import BASE, BUILT, Images
from integration.deploy.machine import Machine, machine, require_support
from integration.deploy.tools import wait_for
from tests.examples import fenced, page

BLOCKS = {
    "trial": "insecure=true",
    "production": "tls.existingSecret=",
    "certificates": "certs init",
    "secrets": "create secret",
    "shrink": "cluster remove",
    "back up": "create job",
    "restore": "restore.source=",
}
"""A name for each `sh` block of the page, and words that only this block has."""
PARTITIONS = 3
STREAMS = list({partition_of(f"s{n}", PARTITIONS): f"s{n}" for n in range(20 * PARTITIONS)}.values())
SMALL = {"requests": {"cpu": "100m", "memory": "128Mi"}}
VALUES = {
    "antiAffinity": {"mode": "preferred"},
    "resources": SMALL,
    "persistence": {"size": "1Gi"},
    "eviction": {"thresholdPercent": 0},  # as the kubelet of `machine.py`
    "helmTest": {"enabled": True},
    # February 29: no backup begins before the test asks for one.
    "backup": {"resources": SMALL, "schedule": "0 0 29 2 *"},
    "config": {"partitions": PARTITIONS, "suspicion_timeout": "2s", "reassign_after": "20s"},
}
UPGRADE = "helm upgrade allsource deploy/helm/allsource --reuse-values"
WORK = "allsource-shop"
"""The directory that the page creates."""


def blocks() -> dict[str, str]:
    found = fenced(page("operating/kubernetes"), "sh")
    named = {name: block for block in found for name, words in BLOCKS.items() if words in block}
    assert named.keys() == BLOCKS.keys(), "the page has lost a block"
    assert sorted(named.values()) == sorted(found), (
        "give each block one name in BLOCKS, and run it in a stage"
    )
    return named


@pytest.mark.completeness
def test_each_block_of_the_page_has_a_name() -> None:
    """The slow test fails unless it has run them all."""
    assert len(set(blocks().values())) == len(BLOCKS)


class Shop:
    """The release of the page."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.shell, self.kubectl = cluster, cluster.shell, cluster.kubectl
        self.unused = set(BLOCKS)

    def follow(self, *names: str) -> str:
        """Run blocks of the page in one shell."""
        self.unused -= set(names)
        return self.shell("".join(blocks()[name] for name in names))

    def pods(self) -> dict[str, tuple[str, int]]:
        """The uid of each node's pod, and how often its container has restarted."""
        return {
            pod["metadata"]["name"]: (
                pod["metadata"]["uid"],
                sum(one["restartCount"] for one in pod["status"].get("containerStatuses", [])),
            )
            for pod in self.cluster.get("pods", "--selector=app.kubernetes.io/name=allsource")["items"]
        }

    def wait_until_healthy(self, replicas: int = 3) -> None:
        def is_healthy() -> bool:
            command = "allsource cluster status --json || true"
            status = json.loads(self.kubectl("exec", "allsource-0", "--", "sh", "-c", command) or "{}")
            return status.get("settled") and len(status["members"]) == replicas

        self.kubectl("rollout", "status", "statefulset/allsource", TIMEOUT)
        self.kubectl(
            "wait", "statefulset/allsource", f"--for=jsonpath={{.status.replicas}}={replicas}", TIMEOUT
        )
        wait_for(is_healthy, f"{replicas} healthy nodes", PATIENCE_S)

    @contextmanager
    def pod(self, name: str, claim: str | None = None) -> Iterator[None]:
        """An idle pod of the image, with the claim at /backups."""
        container = {
            "name": name,
            "image": self.cluster.image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["tini", "--", "sleep", "infinity"],
            "resources": SMALL,
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": claim, "mountPath": "/backups"}] if claim else [],
        }
        security = {
            "runAsNonRoot": True,
            "fsGroup": IMAGE.gid,
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        volumes = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}}] if claim else []
        self.cluster.create(
            "Pod", name, {"containers": [container], "securityContext": security, "volumes": volumes}
        )
        self.kubectl("wait", f"pod/{name}", "--for=condition=Ready", TIMEOUT)
        yield
        self.kubectl("delete", "pod", name, TIMEOUT)

    def claim_backups(self) -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.cluster.create("PersistentVolumeClaim", "backups", spec)

    @contextmanager
    def application(self, *, is_secure: bool = True) -> Iterator[Application]:
        work = self.cluster.home / WORK
        settings = {"url": "http://allsource.shop.svc:8101", "streams": STREAMS, "ca": None, "token": None}
        if is_secure:
            settings["url"] = "https://allsource.shop.svc:8101"
            settings["ca"] = (work / "tls/nodes-ca.pem").read_text()
            settings["token"] = (work / "app.token").read_text().strip()
        program = Path(__file__).with_name("writer.py").read_text()
        command = ["kubectl", "exec", "--stdin", "application", "--", "python", "-c", program]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with self.pod("application"), subprocess.Popen(command, env=self.cluster.env, **pipes) as process:
            print(json.dumps(settings), file=process.stdin)
            yield Application(process)


class Application:
    """Controls `writer.py`, and checks what it reports."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def tell(self, command: str) -> Any:
        print(command, file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def continues(self) -> None:
        """Each partition acknowledges a new append, and no append has failed so far."""
        before = self.tell("report")["acknowledged"]

        def has_advanced() -> bool:
            report = self.tell("report")
            assert report["failures"] == []
            return all(report["acknowledged"][stream] > before[stream] + 1 for stream in STREAMS)

        wait_for(has_advanced, "appends to each partition", PATIENCE_S)
        self.stored()

    def stored(self) -> dict[str, int]:
        """The length of each stream. It has each acknowledged event once, and in order."""
        report = self.tell("read")
        assert report["failures"] == []
        for stream, numbers in report["stored"].items():
            assert numbers == list(range(max(len(numbers), report["acknowledged"][stream]))), stream
        return {stream: len(numbers) for stream, numbers in report["stored"].items()}


@pytest.fixture
def own(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine | None]:
    """The test's own machine, unless a cluster is named."""
    if named_target(os.environ):
        yield None
        return
    require_support()
    images = Images(request.getfixturevalue("base"), tmp_path)
    images.build(compiled=os.environ.get("ALLSOURCE_PURE", "0") == "0")
    with machine(tmp_path / "machine", images.archive(BASE), images.archive(BUILT)) as started:
        yield started


@pytest.fixture
def cluster(own: Machine | None, tmp_path: Path) -> Cluster:
    if own is None:
        return Cluster(named_target(os.environ), tmp_path / "home", VALUES)
    return Cluster(Target(own.kubeconfig, "test", BUILT), tmp_path / "home", VALUES, own.enter())


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(5400)
def test_an_operator_follows_the_page(cluster: Cluster, own: Machine | None) -> None:
    shop = Shop(cluster)

    def run_stages(application: Application, *stages: Any) -> None:
        application.tell("write")
        application.continues()
        for stage in stages:
            print(f"{time.strftime('%X')} {stage.__name__}")
            stage(shop)
            application.continues()
        if own is not None:
            own.check_containment()  # now with pods
        application.tell("pause")
        print(f"{time.strftime('%X')} stored: {application.stored()}")

    with cluster.namespace():
        shop.follow("trial")
        shop.wait_until_healthy()
        with shop.application(is_secure=False) as application:
            run_stages(application, change_a_setting, run_helm_test)

    with cluster.namespace():
        shop.follow("production", "certificates", "secrets")
        shop.wait_until_healthy()
        with shop.application() as application:
            run_stages(application, restart, grow, shrink, delete_a_volume, run_helm_test, back_up)
            saved = application.stored()
        run_the_cron_job(shop)  # nothing is appended now, so the backup holds exactly the saved events
        # A volume that outlives its claim is an object of the whole cluster, so the test carries the files.
        with shop.pod("files", claim="backups"):
            shop.shell("kubectl exec files -- tar -C /backups -c shop > backups.tar")

    with cluster.namespace():
        restore(shop)
        with shop.application() as application:
            assert application.stored() == saved
            # Neither a restart nor an empty volume may bring the backup back.
            run_stages(application, restart, run_the_cron_job, delete_a_volume, run_helm_test)
    assert shop.unused == set()


def assert_replaced(shop: Shop, before: dict[str, tuple[str, int]], *names: str) -> None:
    """Exactly these pods are new, and no container has restarted."""
    after = shop.pods()
    assert {name for name, pod in after.items() if pod != before.get(name)} == set(names)
    assert {restarts for _, restarts in after.values()} == {0}


def change_a_setting(shop: Shop) -> None:
    before = shop.pods()
    shop.shell(f"{UPGRADE} --set config.log.format=console")
    shop.wait_until_healthy()
    assert_replaced(shop, before, *before)


def run_helm_test(shop: Shop) -> None:
    assert "Succeeded" in shop.shell(f"helm test allsource {TIMEOUT}")


def restart(shop: Shop) -> None:
    before = shop.pods()
    shop.kubectl("rollout", "restart", "statefulset/allsource")
    shop.wait_until_healthy()
    assert_replaced(shop, before, *before)


def grow(shop: Shop) -> None:
    """The page describes these steps in words."""
    before, file = shop.pods(), shop.cluster.home / WORK / "config" / "allsource.yaml"
    config = yaml.safe_load(file.read_text())
    config["nodes"].append(json.loads(json.dumps(config["nodes"][2]).replace("allsource-2", "allsource-3")))
    file.write_text(yaml.safe_dump(config))
    certificates = blocks()["certificates"].partition("allsource users add")[0]
    secret = "kubectl create secret generic allsource-tls --from-file=tls --dry-run=client -o yaml"
    shop.shell(f"cd {WORK}\n{certificates}{secret} | kubectl replace -f-")
    shop.shell(f"{UPGRADE} --set replicas=4")
    shop.wait_until_healthy(4)
    assert_replaced(shop, before, "allsource-3")


def shrink(shop: Shop) -> None:
    before = shop.pods()
    shop.follow("shrink")
    shop.wait_until_healthy()
    assert_replaced(shop, before)


def delete_a_volume(shop: Shop) -> None:
    before, claim = shop.pods(), ("pvc", "data-allsource-1")
    volume = shop.cluster.get(*claim)["spec"]["volumeName"]
    shop.kubectl("delete", *claim, "--wait=false")
    shop.kubectl("delete", "pod", "allsource-1", TIMEOUT)
    for condition in ("create", "condition=Ready"):
        shop.kubectl("wait", "pod/allsource-1", f"--for={condition}", TIMEOUT)
    shop.wait_until_healthy()
    assert shop.cluster.get(*claim)["spec"]["volumeName"] != volume
    assert_replaced(shop, before, "allsource-1")


def back_up(shop: Shop) -> None:
    before = shop.pods()
    shop.claim_backups()
    shop.follow("back up")
    assert_replaced(shop, before)


def run_the_cron_job(shop: Shop) -> None:
    """Kubernetes starts the job. It catches up on a missed time, so the job is usually due at once."""
    shop.shell(f"{UPGRADE} --set 'backup.schedule=* * * * *'")
    shop.kubectl("wait", "cronjob/allsource-backup", "--for=jsonpath={.status.lastScheduleTime}", TIMEOUT)
    shop.shell(f"{UPGRADE} --set 'backup.schedule={VALUES['backup']['schedule']}'")
    jobs = [
        name
        for name in shop.kubectl("get", "jobs", "--output=name").split()
        if "/allsource-backup-" in name
    ]
    shop.kubectl("wait", *jobs, "--for=condition=Complete", TIMEOUT)


def restore(shop: Shop) -> None:
    shop.claim_backups()
    with shop.pod("files", claim="backups"):
        shop.shell("kubectl exec --stdin files -- tar -C /backups -x < backups.tar")
    shop.shell(f"cd {WORK}\n{blocks()['secrets']}")
    shop.follow("restore")
    shop.wait_until_healthy()
