"""The chart's checks against what a namespace holds. A real API server answers them, but no pod runs."""

import json
import re
import subprocess
from base64 import b64decode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from typing import Any

import pytest
import yaml

from allsource.config.version import PREVIOUS_RELEASE
from integration.deploy.chart import CHART, INSECURE, SECURE, chart_of
from integration.deploy.containers import Network
from integration.deploy.control_plane import ControlPlane, control_plane
from integration.deploy.tools import output, wait_for
from tests.releases.builds import PREVIOUS, RELEASE_0_12

NUMBERS = count()
CHECKED, UNCHECKED = "upgradeCheck.enabled=true", "upgradeCheck.enabled=false"
RESTORE = (*INSECURE, "restore.source=s3://bucket/shop")


class Namespace:
    """A namespace that warns of pods which the Pod Security level "restricted" would reject."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane, self.name = plane, f"test-{next(NUMBERS)}"
        metadata = {"name": self.name, "labels": {"pod-security.kubernetes.io/warn": "restricted"}}
        assert plane.request("POST", "/api/v1/namespaces", {"metadata": metadata})[0] == 201

    def helm(self, *arguments: Any, values: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
        done = self.plane.call("helm", "-n", self.name, *arguments, *(f"--set={one}" for one in values))
        assert "PodSecurity" not in done.stderr
        return done

    def install(self, *values: str) -> subprocess.CompletedProcess[str]:
        return self.helm("install", "allsource", CHART, values=values)

    def upgrade(self, *values: str) -> subprocess.CompletedProcess[str]:
        return self.helm("upgrade", "allsource", CHART, "--reuse-values", values=values)

    def plan(self, *values: str) -> subprocess.CompletedProcess[str]:
        """An upgrade that changes nothing."""
        options = ("--reuse-values", "--dry-run=server", "--output=json")
        return self.helm("upgrade", "allsource", CHART, *options, values=values)

    def request(self, method: str, path: str, body: object = None, group: str = "api/v1") -> Any:
        status, response = self.plane.request(method, f"/{group}/namespaces/{self.name}/{path}", body)
        assert status < 300, response
        return response

    def names(self, kind: str, group: str = "api/v1") -> list[str]:
        return [one["metadata"]["name"] for one in self.request("GET", kind, group=group)["items"]]

    def start(self, *values: str, replicas: int = 3) -> None:
        """Install, and wait for the pods and their claims."""
        output(self.install(*values, f"replicas={replicas}"))
        wait_for(lambda: len(self.names("pods")) == replicas, "the pods")

    def make_ready(self) -> None:
        for pod in self.names("pods"):
            ready = {"conditions": [{"type": "Ready", "status": "True"}]}
            self.request("PATCH", f"pods/{pod}/status", {"status": ready})

    def uninstall(self) -> None:
        output(self.helm("uninstall", "allsource"))
        wait_for(lambda: not self.names("pods"), "the pods to go")

    def cluster_id(self) -> str | None:
        file = self.request("GET", "configmaps/allsource")["data"]["allsource.yaml"]
        return yaml.safe_load(file).get("cluster_id")


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with closing(Network(tmp_path_factory.mktemp("plane"))) as network:
        network.open()
        with network.entered(), control_plane(network.directory) as plane:
            yield plane


@pytest.fixture
def namespace(plane: ControlPlane) -> Namespace:
    return Namespace(plane)


def test_an_upgrade_keeps_the_settings_that_the_data_and_the_peers_need(namespace: Namespace) -> None:
    namespace.start(*INSECURE)
    assert "hooks" not in json.loads(output(namespace.plan("config.partitions=8"))), "no quorum is at risk"
    namespace.make_ready()
    for value, named in {
        "config.partitions=8": "config.partitions",
        "config.cluster_name=other": "config.cluster_name",
        "config.storage.backend=memory": "config.storage.backend",
        "tls.existingSecret=tls": "config.tls.mode=allow",
        "existingSecret=missing": "previous-secret",
    }.items():
        assert named in namespace.plan(value).stderr
    output(namespace.plan("config.partitions=8", "forceRevision=2"))
    output(namespace.plan("config.partitions=null", "tls.existingSecret=tls", "config.tls.mode=allow"))

    secret = namespace.request("GET", "secrets/allsource")["data"]["secret"]
    rotated = {"metadata": {"name": "own"}, "data": {"secret": "bmV3", "previous-secret": secret}}
    namespace.request("POST", "secrets", rotated)
    output(namespace.plan("existingSecret=own"))


def test_the_check_is_a_restricted_pod_outside_the_services(namespace: Namespace) -> None:
    namespace.start(*SECURE)
    namespace.make_ready()
    assert "hooks" not in json.loads(output(namespace.plan("replicas=4", UNCHECKED)))
    (hook,) = json.loads(output(namespace.plan("replicas=4", "processes=2")))["hooks"]
    pod = yaml.safe_load(hook["manifest"])
    selector = namespace.request("GET", "services/allsource-nodes")["spec"]["selector"]
    assert not selector.items() <= pod["metadata"]["labels"].items()
    (main,) = pod["spec"]["containers"]
    assert main["resources"]["requests"]
    assert {"../tls/allsource-2.key", "../tls/allsource-2-2.key"} <= {*main["command"]}
    assert "../tls/allsource-3.key" not in main["command"]
    enforced = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}
    namespace.request("PATCH", "", enforced)
    namespace.request("POST", "pods?dryRun=All", pod)


def test_the_check_reads_the_new_users_file(namespace: Namespace) -> None:
    namespace.start(*SECURE)
    namespace.make_ready()
    planned = json.loads(output(namespace.plan("users.existingSecret=", "users.file=- name: new")))
    hooks = {hook["kind"]: hook for hook in planned["hooks"]}
    secret, pod = (yaml.safe_load(hooks[kind]["manifest"]) for kind in ("Secret", "Pod"))
    assert hooks["Secret"]["weight"] < hooks["Pod"].get("weight", 0)
    assert b64decode(secret["data"]["users.yaml"]) == b"- name: new"
    (volume,) = (one for one in pod["spec"]["volumes"] if one["name"] == "users")
    assert volume["secret"]["secretName"] == secret["metadata"]["name"]


def test_the_files_that_pods_mount_stay_in_the_release(namespace: Namespace) -> None:
    """No pod becomes ready, so at most the last one is replaced."""

    def files() -> dict[str, str]:
        manifest = yaml.safe_load_all(output(namespace.helm("get", "manifest", "allsource")))
        listed = {one["metadata"]["name"] for one in manifest if one and one["kind"] == "ConfigMap"}
        found = {one["metadata"]["name"]: one for one in namespace.request("GET", "configmaps")["items"]}
        assert listed == {name for name in found if name.startswith("allsource")}
        return {name: found[name]["data"]["allsource.yaml"] for name in listed - {"allsource"}}

    namespace.start(*INSECURE, UNCHECKED)
    first = files()
    for timeout in ("2s", "3s"):
        output(namespace.upgrade(f"config.suspicion_timeout={timeout}"))
        assert first.items() < files().items()
    existing = files()
    output(namespace.upgrade("config.suspicion_timeout=4s", CHECKED, "replicas=2", "scaleDownTo=2"))
    wait_for(lambda: len(namespace.names("pods")) == 2, "the last pod to go")
    output(namespace.upgrade("config.suspicion_timeout=5s"))
    assert existing.items() < files().items()
    output(namespace.helm("rollback", "allsource", "1"))
    assert files() == first


def narrow_account(namespace: Namespace, *verbs_on_pods: str) -> Callable[..., Any]:
    """Runs Helm on the chart as a user who may change only the chart's kinds of objects."""
    kinds = ["configmaps", "secrets", "services", "statefulsets", "poddisruptionbudgets"]
    rules = [
        {"apiGroups": ["*"], "resources": kinds, "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": verbs_on_pods},
    ]
    rbac, name = "apis/rbac.authorization.k8s.io/v1", {"name": "narrow"}
    namespace.request("POST", "roles", {"metadata": name, "rules": rules}, rbac)
    binding = {
        "metadata": name,
        "roleRef": {"kind": "Role", **name},
        "subjects": [{"kind": "User", **name}],
    }
    namespace.request("POST", "rolebindings", binding, rbac)

    def helm(*arguments: Any) -> subprocess.CompletedProcess[str]:
        return namespace.helm("--kube-as-user=narrow", *arguments, "allsource", CHART, values=INSECURE)

    wait_for(lambda: helm("install", "--dry-run=server").returncode == 0, "the role to apply")
    return helm


def test_the_check_needs_only_the_documented_rights(namespace: Namespace) -> None:
    helm = narrow_account(namespace, "get", "list", "watch", "create", "patch", "delete")
    namespace.start(*INSECURE)
    namespace.make_ready()
    with ThreadPoolExecutor(1) as thread:
        upgrade = thread.submit(helm, "upgrade")
        wait_for(lambda: upgrade.done() or "allsource-check" in namespace.names("pods"), "the check")
        assert not upgrade.done(), upgrade.result().stderr
        namespace.request("PATCH", "pods/allsource-check/status", {"status": {"phase": "Succeeded"}})
        output(upgrade.result())


def test_an_account_that_may_only_get_pods_upgrades_without_the_check(namespace: Namespace) -> None:
    helm = narrow_account(namespace, "get")
    for _ in range(2):
        output(helm("install"))
        wait_for(lambda: len(namespace.names("pods")) == 3, "the pods")
        namespace.make_ready()
        before = namespace.names("configmaps")
        refused = helm("upgrade", "--set=config.suspicion_timeout=2s").stderr
        assert "allsource-check" in refused
        assert "forbidden" in refused
        assert namespace.names("configmaps") == before
        output(helm("upgrade", f"--set={UNCHECKED}"))
        namespace.uninstall()
    assert "forbidden" in helm("install", "--set=replicas=2").stderr


def test_an_install_on_old_volumes_keeps_their_members(namespace: Namespace) -> None:
    namespace.start(*INSECURE, "processes=2", replicas=5)
    assert "processes=2" in namespace.plan("processes=0").stderr
    output(namespace.upgrade("replicas=4", "scaleDownTo=4"))  # the claim of pod 4 stays
    namespace.uninstall()
    assert "set replicas=4" in namespace.install(*INSECURE, "processes=2").stderr
    assert "processes=2" in namespace.install(*INSECURE, "replicas=4").stderr
    namespace.start(*INSECURE, "processes=1", replicas=4)

    namespace.uninstall()
    namespace.request("DELETE", "configmaps/allsource")  # as the chart of 0.11 does
    assert "data-allsource-3, data-allsource-4" in namespace.install(*INSECURE).stderr
    namespace.start(*INSECURE, "scaleDownTo=3")


def test_the_previous_chart_is_upgraded_and_rolled_back_to(namespace: Namespace) -> None:
    def pod_template() -> Any:
        return namespace.request("GET", "statefulsets/allsource", group="apis/apps/v1")["spec"]["template"]

    output(namespace.helm("install", "allsource", chart_of(PREVIOUS), values=INSECURE))
    wait_for(lambda: len(namespace.names("pods")) == 3, "the pods")
    before, secrets = pod_template(), namespace.request("GET", "secrets/allsource")["data"]
    files = set(namespace.names("configmaps"))
    output(namespace.upgrade("config.reassign_after=1h"))
    assert pod_template() != before
    assert set(namespace.names("configmaps")) > files
    output(namespace.helm("rollback", "allsource"))
    assert pod_template() == before
    assert set(namespace.names("configmaps")) >= files
    assert namespace.request("GET", "secrets/allsource")["data"] == secrets


def test_an_older_chart_is_replaced_only_after_its_pods_have_stopped(namespace: Namespace) -> None:
    output(namespace.helm("install", "allsource", chart_of(RELEASE_0_12), values=INSECURE))
    wait_for(lambda: len(namespace.names("pods")) == 3, "the pods")
    kept = namespace.names("persistentvolumeclaims"), namespace.request("GET", "secrets/allsource")["data"]
    assert "chart of {}.{} first".format(*PREVIOUS_RELEASE) in namespace.upgrade().stderr
    namespace.uninstall()
    namespace.start(*INSECURE)
    assert (
        namespace.names("persistentvolumeclaims"),
        namespace.request("GET", "secrets/allsource")["data"],
    ) == kept


def test_only_an_install_on_new_volumes_restores(namespace: Namespace) -> None:
    namespace.start(*INSECURE)
    assert "new volumes" in namespace.plan(*RESTORE).stderr
    namespace.uninstall()
    assert "new volumes" in namespace.install(*RESTORE).stderr
    for claim in namespace.names("persistentvolumeclaims"):
        namespace.request("DELETE", f"persistentvolumeclaims/{claim}")
    wait_for(lambda: not namespace.names("persistentvolumeclaims"), "the claims to go")

    namespace.start(*RESTORE)
    assert "has not finished" in namespace.plan().stderr
    namespace.uninstall()
    assert "new volumes" in namespace.install(*INSECURE, f"{RESTORE[-1]} --until 2026-01-31").stderr
    namespace.start(*RESTORE)  # resumes
    cluster_id, batch = namespace.cluster_id(), "apis/batch/v1"
    assert cluster_id
    jobs = namespace.names("jobs", batch)
    assert len(jobs) == 3
    first, *others = jobs
    namespace.request("PATCH", f"jobs/{first}/status", {"status": {"succeeded": 1}}, batch)
    (advice,) = re.findall(
        r"kubectl (.* delete job .*)", output(namespace.helm("get", "notes", "allsource"))
    )
    output(namespace.plane.call("kubectl", *advice.split()))
    assert namespace.names("jobs", batch) == others
    for job in others:
        namespace.request("PATCH", f"jobs/{job}/status", {"status": {"succeeded": 1}}, batch)

    pod = namespace.request("GET", "statefulsets/allsource", group="apis/apps/v1")["spec"]["template"]
    output(namespace.upgrade("replicas=4"))
    assert (
        namespace.request("GET", "statefulsets/allsource", group="apis/apps/v1")["spec"]["template"] == pod
    )
    assert (namespace.names("jobs", batch), namespace.cluster_id()) == ([], cluster_id)
    output(namespace.upgrade("restore=null"))
    assert namespace.cluster_id() == cluster_id
    namespace.uninstall()
    namespace.start(*INSECURE, replicas=4)
    assert namespace.cluster_id() == cluster_id
