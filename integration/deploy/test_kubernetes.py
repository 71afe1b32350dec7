"""The life of a release under real Kubernetes controllers, with a real node in each pod.

It is one test, because a control plane and a cluster are slow to start. Each function is one stage.
"""

import json
import random
import signal
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from allsource.node import sync_marker
from allsource.storage.model.partition import partition_of
from integration.deploy.chart import CHART, EVERYTHING, INSECURE, SECURE, chart_of
from integration.deploy.containers import Network
from integration.deploy.control_plane import control_plane
from integration.deploy.kubelet import Kubelet, Pod, http
from integration.deploy.tools import ROOT, output, run
from tests.examples import fenced, page
from tests.releases.builds import PREVIOUS
from tests.waiting import DEADLINE_S

"""The first release that has a chart."""
PARTITIONS = 8
DELAY_S = 2


class Release:
    """The release `allsource` in one namespace."""

    def __init__(self, kubelet: Kubelet, namespace: str) -> None:
        self.kubelet, self.plane, self.namespace = kubelet, kubelet.plane, namespace
        self.wait_for = kubelet.wait_for

    def helm(
        self, *arguments: str | Path, values: tuple[str, ...] = ()
    ) -> subprocess.CompletedProcess[str]:
        return self.plane.call("helm", "-n", self.namespace, *arguments, *(f"--set={v}" for v in values))

    def kubectl(self, *arguments: str) -> str:
        return output(self.plane.call("kubectl", "-n", self.namespace, *arguments))

    def install(self, *values: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
        return self.helm("install", "allsource", chart, "--create-namespace", values=values)

    def upgrade(self, *values: str) -> subprocess.CompletedProcess[str]:
        return self.helm("upgrade", "allsource", CHART, "--reuse-values", values=values)

    def get(self, kind: str, group: str = "api/v1") -> Any:
        return self.plane.get(f"/{group}/namespaces/{self.namespace}/{kind}/allsource")

    def stateful_set(self) -> Any:
        return self.get("statefulsets", "apis/apps/v1")

    def pod(self, ordinal: int) -> Pod:
        return self.kubelet.pods[self.namespace, f"allsource-{ordinal}"]

    def service(self) -> dict[str, str]:
        """The names and addresses of the pods that clients reach."""
        return self.kubelet.services.get((self.namespace, "allsource"), {})

    def wait_for_service(self, *ordinals: int) -> None:
        names = {f"allsource-{ordinal}" for ordinal in ordinals}
        self.wait_for(lambda: self.service().keys() == names, f"a Service of {names}")

    def wait_for_rollout(self, replicas: int) -> None:
        def is_done() -> bool:
            stored = self.stateful_set()
            status = stored["status"]
            counts = {status.get(count) for count in ("replicas", "readyReplicas", "updatedReplicas")}
            return status.get("observedGeneration") == stored["metadata"]["generation"] and counts == {
                replicas
            }

        self.wait_for(is_done, "the rollout", 2 * replicas * DEADLINE_S)
        self.wait_for_service(*range(replicas))


class Load:
    """Appends 0, 1, 2 and so on to a stream in each partition, through the Service. It repeats each append
    with the same event id until it is acknowledged."""

    def __init__(self, release: Release) -> None:
        self._release = release
        streams = {partition_of(f"s{n}", PARTITIONS): f"s{n}" for n in range(20 * PARTITIONS)}
        assert len(streams) == PARTITIONS
        self.acknowledged = dict.fromkeys(streams.values(), 0)
        self._is_over = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(PARTITIONS) as threads:
            writers = [threads.submit(self._write, stream) for stream in self.acknowledged]
            try:
                yield
            finally:
                self._is_over.set()
        for writer in writers:
            writer.result()

    def _write(self, stream: str) -> None:
        while not self._is_over.wait(0.4):
            number = self.acknowledged[stream]
            event = {
                "id": str(uuid.uuid5(uuid.NAMESPACE_URL, f"{stream}/{number}")),
                "type": "T",
                "data": number,
            }
            if addresses := list(self._release.service().values()):
                url = f"http://{random.choice(addresses)}:8101/v1/streams/{stream}/events?timeout=1s"
                status, _ = http(url, {"events": [event]}, timeout_s=2)
                self.acknowledged[stream] += status in (200, 201)

    def continues(self, *, partitions: int = PARTITIONS) -> None:
        """Wait until that many partitions have acknowledged an append that was sent after this call."""
        before = dict(self.acknowledged)
        self._release.wait_for(
            lambda: sum(self.acknowledged[stream] > before[stream] + 1 for stream in before) >= partitions,
            f"appends to {partitions} partitions",
        )

    def check(self) -> None:
        """Each acknowledged event is stored once and in order. The one after it may be stored too."""
        for stream, count in self.acknowledged.items():
            stored: list[int] = []
            while events := self._read(stream, len(stored) + 1):
                stored += [event["data"] for event in events]
            assert stored in (list(range(count)), list(range(count + 1))), stream
        print(f"{sum(self.acknowledged.values())} acknowledged events are stored")

    def _read(self, stream: str, version: int) -> list[Any]:
        status, body = self._release.pod(0).get(f"/v1/streams/{stream}/events?from={version}&limit=1000")
        assert status == 200, body
        return body["events"]


@pytest.fixture
def kubelet(network: Network) -> Iterator[Kubelet]:
    with (
        network.entered(),
        control_plane(network.directory) as plane,
        closing(Kubelet(plane, network, {"trial", "shop"})) as kubelet,
    ):
        yield kubelet


@pytest.mark.timeout(1500)
def test_the_life_of_a_release(kubelet: Kubelet, tmp_path: Path) -> None:
    release = Release(kubelet, "trial")
    load = Load(release)
    install_the_previous_chart(release)
    with load.running():
        for stage in (
            upgrade_the_chart,
            roll_while_pod_0_is_down,
            grow,
            lose_two_machines,
            shrink,
            mistype,
        ):
            print(f"{time.strftime('%X')} {stage.__name__}")
            stage(release, load)
            load.continues()
    load.check()
    uninstall(release)
    follow_the_manual(Release(kubelet, "shop"), tmp_path)
    confirm_upgrades(Release(kubelet, "unscheduled"))


def install_the_previous_chart(release: Release) -> None:
    values = (*INSECURE, f"config.partitions={PARTITIONS}", "config.suspicion_timeout=2s")
    output(release.install(*values, chart=chart_of(PREVIOUS)))
    release.wait_for_rollout(3)


def upgrade_the_chart(release: Release, load: Load) -> None:
    load.continues()
    secrets = release.get("secrets")["data"]
    output(release.upgrade(f"shutdown.delaySeconds={DELAY_S}", "config.reassign_after=1h"))
    release.wait_for_rollout(3)
    assert_rolled(release, delay_s=0)  # the old pods have their own delay
    assert release.get("secrets")["data"] == secrets
    assert len(set(secrets.values())) == 2


def assert_rolled(release: Release, delay_s: float) -> None:
    """Each pod has stopped gracefully, after the delay, while the two others were up."""
    stops = release.kubelet.stops
    assert [(stop.pod, stop.others_down, stop.status) for stop in stops] == [
        (f"allsource-{ordinal}", [], 0) for ordinal in (2, 1, 0)
    ]
    assert min(stop.hook_s for stop in stops) >= delay_s
    stops.clear()


def roll_while_pod_0_is_down(release: Release, load: Load) -> None:
    """Pod 0 is down because of a failed fsync, so restarting it does not help."""
    first, last = release.pod(0), release.pod(2)
    marker = f"/var/lib/allsource/data/{sync_marker.NAME}"
    output(first.exec("touch", marker))
    first.container.stop(signal.SIGKILL)
    release.wait_for(lambda: marker in first.container.log(), "the restarted node to wait")
    release.wait_for_service(1, 2)

    assert "forceRevision=3" in release.upgrade("image.tag=next").stderr
    budget = ("poddisruptionbudgets", "apis/policy/v1")
    release.wait_for(lambda: release.get(*budget)["status"]["currentHealthy"] == 2, "the disruption budget")
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "allsource-1"}}
    path = f"/api/v1/namespaces/{release.namespace}/pods/allsource-1/eviction"
    assert release.plane.request("POST", path, eviction)[0] == 429

    release.kubectl("rollout", "restart", "statefulset/allsource")  # which Helm cannot refuse
    release.wait_for_service(1)
    output(first.exec("allsource", "verify", "--data-dir", "/var/lib/allsource/data"))
    release.wait_for(
        lambda: last.hook_began and time.monotonic() > last.hook_began + 2 * DELAY_S, "the delay to pass"
    )
    load.continues()
    assert (last.container.status(), release.kubelet.stops) == (None, [])
    assert "forceRevision=3" in release.upgrade("image.tag=next", "forceRevision=2").stderr
    output(release.helm("upgrade", "allsource", CHART, "--reuse-values", "--dry-run=server"))
    forced = ("image.tag=next", "forceRevision=3")
    output(release.helm("upgrade", "allsource", CHART, "--reuse-values", "--dry-run=server", values=forced))

    output(first.exec("rm", marker))
    release.wait_for_rollout(3)
    assert_rolled(release, DELAY_S)


def grow(release: Release, load: Load) -> None:
    zones = ["a", "b", "c", "a", "b"]
    output(release.upgrade("replicas=5", f"zones={{{','.join(zones)}}}"))
    release.wait_for_rollout(5)
    assert "reassign_after" in release.get("configmaps")["data"]["allsource.yaml"]
    output(release.pod(0).exec("allsource", "cluster", "apply", "--yes"))
    cluster = release.pod(0).get("/v1/cluster")[1]
    zone_of = {node["id"]: node["zone"] for node in cluster["nodes"]}
    assert zone_of == {f"allsource-{ordinal}": zone for ordinal, zone in enumerate(zones)}
    for partition in cluster["partitions"]:
        assert sorted(zone_of[node] for node in partition["wanted"]) == ["a", "b", "c"]
    assert release.kubelet.stops == []


def lose_two_machines(release: Release, load: Load) -> None:
    """One loss stops no partition. The second stops some, and the other pods still serve the rest."""
    release.pod(2).is_lost = True
    release.wait_for_service(0, 1, 3, 4)
    load.continues()

    release.pod(1).is_lost = True
    partitions = release.pod(0).get("/v1/cluster")[1]["partitions"]
    working = sum("allsource-1" not in partition["wanted"] for partition in partitions)
    assert 0 < working < PARTITIONS
    survivors = [release.pod(ordinal) for ordinal in (0, 3, 4)]
    release.wait_for(lambda: any(pod.get("/health/ready")[0] == 503 for pod in survivors), "a lost quorum")
    load.continues(partitions=working)
    release.wait_for(lambda: all(pod.passes("readiness") for pod in survivors), "ready survivors")
    release.wait_for_service(0, 3, 4)

    release.pod(1).is_lost = release.pod(2).is_lost = False
    release.wait_for_rollout(5)


def shrink(release: Release, load: Load) -> None:
    assert "allsource-3, allsource-4" in release.upgrade("replicas=3").stderr
    for name in ("allsource-4", "allsource-3"):
        output(release.pod(0).exec("allsource", "cluster", "remove", name, "--yes"))
    release.wait_for_service(0, 1, 2)
    output(release.upgrade("replicas=3"))  # the pods' exit statuses confirm it
    release.wait_for_rollout(3)


def mistype(release: Release, load: Load) -> None:
    """A wrong value changes nothing, and does not stay for the next upgrade."""

    def state() -> object:
        return release.stateful_set()["spec"], release.kubectl("get", "configmaps", "--output=yaml")

    output(release.upgrade("upgradeCheck.enabled=true"))
    before = state()
    assert "allsource-check" in release.upgrade("config.suspicon_timeout=2s").stderr
    assert "suspicon_timeout: unknown key" in release.kubelet.network.containers[-1].log()
    assert state() == before
    output(release.upgrade())
    assert "allsource-check" in release.helm("rollback", "allsource").stderr  # to the refused revision
    assert state() == before


def uninstall(release: Release) -> None:
    """The pods do not wait for a peer that will never return."""
    release.pod(2).is_lost = True
    release.wait_for(lambda: release.pod(0).get("/health/stoppable")[0] == 503, "a reason to wait")
    output(release.helm("uninstall", "allsource"))
    release.wait_for(lambda: not release.kubelet.pods, "the pods to stop")


def follow_the_manual(release: Release, home: Path) -> None:
    """Install a cluster with TLS and users."""
    production = fenced(page("operating/kubernetes"), "sh")[1:4]
    run("bash", "-ec", "".join(production), cwd=ROOT, env={**release.plane.env, "IMAGE": "allsource"})
    release.wait_for_rollout(3)
    pod, work, network = release.pod(0), home / "allsource-shop", release.kubelet.network
    assert pod.container.is_healthy()  # the image's health check, with TLS
    output(pod.exec("allsource", "append", "order-1", '"kept"'))

    release.kubectl("create", "secret", "generic", "wrong", "--from-literal=user.yaml=")
    assert "allsource-check" in release.upgrade("users.existingSecret=wrong").stderr
    assert "users.yaml" in network.containers[-1].log()
    output(release.upgrade())

    release.wait_for(lambda: pod.get("/health/stoppable")[0] == 200, "healthy nodes")
    release.kubectl("delete", "pod", pod.name, "--wait=false")
    release.wait_for_service(1, 2)
    service, token = "allsource.shop.svc", (work / "app.token").read_text().strip()
    read = ["--resolve", f"{service}:8101:{release.service()['allsource-1']}"]
    read += ["--cacert", work / "tls/nodes-ca.pem", f"https://{service}:8101/v1/streams/order-1/events"]
    assert network.curl(*read)[0] == 401
    events = json.loads(network.curl(*read, "-H", f"authorization: Bearer {token}")[1])["events"]
    assert [event["data"] for event in events] == ["kept"]
    native = ["--node", f"{service}:7101", "--ca", "/etc/allsource/tls/nodes-ca.pem", "--timeout", "30"]
    client = ["env", f"ALLSOURCE_SECRET={token}", "allsource", "read", "order-1", *native]
    assert "kept" in output(release.pod(1).exec(*client))
    release.wait_for(lambda: pod.container.status() == 0, "the deleted pod to stop")
    assert (
        '"peer": "127.0.0.1"' not in pod.container.log()
    )  # neither the hook nor the check causes a warning


def confirm_upgrades(release: Release) -> None:
    """The checks of `helm upgrade` for pods that never run, and so cannot show that they were removed."""
    release.kubectl("create", "namespace", release.namespace)
    release.kubectl("label", "namespace", release.namespace, "pod-security.kubernetes.io/warn=restricted")
    installed = release.install(*SECURE, "replicas=4")
    output(installed)
    assert "PodSecurity" not in installed.stderr

    def replicas_after(*values: str) -> int:
        release.upgrade(*values)
        return release.stateful_set()["spec"]["replicas"]

    assert replicas_after("replicas=3") == 4
    assert replicas_after("replicas=3", "scaleDownTo=3") == 3
    assert replicas_after("replicas=7", "image.tag=next") == 7  # no pod is ready, so none needs protection
    assert replicas_after("replicas=3") == 7
    assert replicas_after("scaleDownTo=0") == 7
    assert replicas_after("replicas=3", "scaleDownTo=3") == 3

    secrets = release.get("secrets")["data"]
    output(release.helm("uninstall", "allsource"))
    output(release.install(*SECURE))
    assert release.get("secrets")["data"] == secrets
    output(release.helm("install", "r" * 53, CHART, values=EVERYTHING))
