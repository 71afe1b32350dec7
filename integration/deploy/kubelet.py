"""Plays the scheduler, the kubelet and the cluster's DNS for a real control plane.

Each pod gets a thread, which runs the pod's command in a `Container`, with the variables, volumes, probes
and preStop hook of its spec, and reports its status. Names and Service members come from the real
EndpointSlices. Limits, affinities and the grace period are not enforced, and a failed liveness probe fails
the test. A pod that is never restarted, such as a hook of Helm, runs once.
"""

import base64
import json
import os
import signal
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple

from allsource.node.replica.exit import EXIT_LEFT
from integration.deploy.containers import IMAGE, Container, Network, Spec
from integration.deploy.control_plane import ControlPlane
from integration.deploy.tools import wait_for
from tests.waiting import DEADLINE_S

MACHINE = "machine"
POLL_S = 0.2
BACKOFF_S = 10
"""The time before a container's second restart. The first is immediate."""


def http(url: str, body: object = None, timeout_s: float = 5) -> tuple[int, Any]:
    """The status and the JSON of a pod's response, or 0 without one. Certificates are not verified."""
    scheme, _, address, path = url.split("/", 3)
    connection = HTTPConnection(address, timeout=timeout_s)
    if scheme.lower() == "https:":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(address, timeout=timeout_s, context=tls)
    method, text = ("GET", None) if body is None else ("POST", json.dumps(body))
    with closing(connection):
        try:
            connection.request(method, f"/{path}", text, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, json.load(response)
        except OSError, HTTPException:
            return 0, None


class Stop(NamedTuple):
    """How the container of a deleted pod ended."""

    pod: str
    hook_s: float
    others_down: list[str]
    """The other pods of the namespace whose node did not respond when this one got SIGTERM."""
    status: int


class Kubelet:
    """Runs the pods of some namespaces, until it is closed."""

    def __init__(self, plane: ControlPlane, network: Network, namespaces: set[str]) -> None:
        self.plane, self.network = plane, network
        self.pods: dict[tuple[str, str], Pod] = {}
        """The nodes' pods that exist, by namespace and name."""
        self.services: dict[tuple[str, str], dict[str, str]] = {}
        """The names and addresses of each Service's ready pods."""
        self.stops: list[Stop] = []
        self.closed = threading.Event()
        self.starting = threading.Lock()
        self._namespaces = namespaces
        self._threads = ThreadPoolExecutor(32)
        assert plane.request("POST", "/api/v1/nodes", {"metadata": {"name": MACHINE}})[0] == 201
        self._tasks: list[Future[None]] = []
        self._tasks.append(self._threads.submit(self._watch))

    def close(self) -> None:
        self.closed.set()
        with self.starting:
            for container in self.network.containers:
                container.stop(signal.SIGKILL)  # this also ends its hook
        self._threads.shutdown()

    def wait_for(self, condition: Callable[[], object], what: str, timeout_s: float = DEADLINE_S) -> None:
        """Wait for a condition, and raise the error of any thread."""

        def holds() -> object:
            for task in self._tasks:
                if task.done():
                    task.result()
            return condition()

        wait_for(holds, what, timeout_s)

    def _watch(self) -> None:
        seen: dict[str, Pod] = {}
        while not self.closed.wait(POLL_S):
            pods = {}
            for manifest in self.plane.get("/api/v1/pods")["items"]:
                metadata = manifest["metadata"]
                if metadata["namespace"] not in self._namespaces:
                    continue
                if metadata["uid"] not in seen:
                    seen[metadata["uid"]] = Pod(self, manifest)
                    self._tasks.append(self._threads.submit(seen[metadata["uid"]].run))
                pod = seen[metadata["uid"]]
                pod.is_deleted = "deletionTimestamp" in metadata
                if not pod.runs_once:
                    pods[metadata["namespace"], metadata["name"]] = pod
            self.pods = pods
            self._publish()

    def _publish(self) -> None:
        services: dict[tuple[str, str], dict[str, str]] = {}
        names = {}
        for part in self.plane.get("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
            namespace = part["metadata"]["namespace"]
            service = part["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in part["endpoints"] or ():
                if endpoint["conditions"]["ready"]:
                    (address,) = endpoint["addresses"]
                    services.setdefault((namespace, service), {})[endpoint["targetRef"]["name"]] = address
                    domain = f"{service}.{namespace}.svc"
                    names[domain] = names[f"{domain}.cluster.local"] = address
                    if "hostname" in endpoint:
                        names[f"{endpoint['hostname']}.{domain}.cluster.local"] = address
        self.network.publish_only(names)
        self.services = services


class Pod:
    """One pod, from its creation to its deletion. Its replacement is another `Pod`."""

    def __init__(self, kubelet: Kubelet, manifest: Any) -> None:
        self.name, self.namespace = manifest["metadata"]["name"], manifest["metadata"]["namespace"]
        self.runs_once = manifest["spec"]["restartPolicy"] == "Never"
        self.is_deleted = False
        self.is_lost = False
        """Set it to cut the power of the pod's machine, and clear it to let the machine return."""
        self.container: Container | None = None
        self.hook_began: float | None = None
        self._kubelet, self._plane, self._network = kubelet, kubelet.plane, kubelet.network
        self._uid, self._spec = manifest["metadata"]["uid"], manifest["spec"]
        self._annotations = manifest["metadata"].get("annotations", {})
        self._path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        (self._main,) = self._spec["containers"]
        self._exits: list[int] = []

    def exec(self, *command: str):
        assert self.container is not None
        return self.container.exec(*command)

    def get(self, path: str) -> tuple[int, Any]:
        """A request to the node, as a probe would send it."""
        if self.container is None:
            return 0, None
        probe = self._main["readinessProbe"]
        (port,) = (port for port in self._main["ports"] if port["name"] == probe["httpGet"]["port"])
        address = f"{self.container.address}:{port['containerPort']}"
        return http(f"{probe['httpGet']['scheme']}://{address}{path}", timeout_s=probe["timeoutSeconds"])

    def passes(self, probe: str) -> bool:
        return self.get(self._main[f"{probe}Probe"]["httpGet"]["path"])[0] == 200

    def run(self) -> None:
        binding = {"metadata": {"name": self.name}, "target": {"name": MACHINE}}
        self._send("POST", "/binding", binding)
        if self.runs_once:
            self._run_once()
            return
        start_at = 0.0
        while self._goes_on():
            if not self.is_lost and time.monotonic() >= start_at and (container := self._start()):
                self._supervise(container)
                start_at = time.monotonic() + (BACKOFF_S if len(self._exits) > 1 else 0)
        if not self._kubelet.closed.is_set():
            self._terminate()
            self._send("DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}})

    def _run_once(self) -> None:
        while self._goes_on():
            if self.container is None:
                self._start()
            elif (status := self.container.status()) is not None:
                self._send("PATCH", "/status", {"status": {"phase": "Failed" if status else "Succeeded"}})
                return

    def _goes_on(self) -> bool:
        return not self._kubelet.closed.wait(POLL_S) and not self.is_deleted

    def _supervise(self, container: Container) -> None:
        """Probe the container until it exits, or the pod is deleted."""
        self._report(is_ready=False)
        due, failures, is_ready = {"startup": 0.0}, Counter[str](), False
        while self._goes_on():
            if self.is_lost:
                self._network.disconnect(container)
                container.stop(signal.SIGKILL)
            if (status := container.status()) is not None:
                self._exits.append(status)
                self._report(is_ready=False)
                return
            for kind in [kind for kind, at in due.items() if at <= time.monotonic()]:
                probe = self._main[f"{kind}Probe"]
                failures[kind] = 0 if self.passes(kind) else failures[kind] + 1
                due[kind] = time.monotonic() + probe["periodSeconds"]
                has_failed = failures[kind] >= probe["failureThreshold"]
                assert kind == "readiness" or not has_failed, f"{self.name} fails its {kind} probe"
                if kind == "startup" and not failures[kind]:
                    due = {"liveness": 0.0, "readiness": 0.0}
                elif kind == "readiness" and (has_failed if is_ready else not failures[kind]):
                    is_ready = not is_ready
                    self._report(is_ready=is_ready)

    def _terminate(self) -> None:
        if self.container is None or self.container.status() is not None:
            return
        self.hook_began = time.monotonic()
        if "lifecycle" in self._main and (failure := self._run_hook()):
            print(f"the hook of {self.name} failed: {failure}")
            # Only a removed node exits by itself, which also ends its hook.
            assert self.container.wait() == EXIT_LEFT
        hook_s = time.monotonic() - self.hook_began
        others = [pod for pod in self._kubelet.pods.values() if pod.namespace == self.namespace]
        down = [pod.name for pod in others if pod is not self and not pod.passes("liveness")]
        self._kubelet.stops.append(Stop(self.name, hook_s, down, self.container.stop()))
        self._network.disconnect(self.container)

    def _run_hook(self) -> str | None:
        """Run the preStop hook, and return its failure."""
        try:
            hook = self.exec(*self._main["lifecycle"]["preStop"]["exec"]["command"])
        except OSError as error:
            return repr(error)
        return f"status {hook.returncode}: {hook.stderr}" if hook.returncode else None

    def _report(self, *, is_ready: bool) -> None:
        assert self.container is not None
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        is_running = self.container.status() is None
        container = {
            "name": self._main["name"],
            "ready": is_ready,
            "state": {"running": {}} if is_running else {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": self._exits[-1]}} if self._exits else {},
        }
        status = {
            "phase": "Running",
            "podIP": self.container.address,
            "podIPs": [{"ip": self.container.address}],
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [container],
        }
        self._send("PATCH", "/status", {"status": status})

    def _send(self, method: str, path: str, body: object) -> None:
        status, response = self._plane.request(method, self._path + path, body)
        assert status < 300, response

    # -- starting a container

    def _start(self) -> Container | None:
        """Start a container under a new address. Returns None while a volume's Secret is missing."""
        paths = {mount["name"]: mount["mountPath"] for mount in self._main["volumeMounts"]}
        user = self._spec["securityContext"]
        spec = Spec(self.name, self._variables(), uid=user["runAsUser"], gid=user["runAsGroup"])
        spec.command = self._main.get("command", IMAGE.entrypoint) + self._main.get("args", [])
        with self._kubelet.starting:
            for volume in self._spec["volumes"]:
                if claim := volume.get("persistentVolumeClaim"):
                    spec.volume = paths[volume["name"]]
                    spec.volume_name = f"{self.namespace}-{claim['claimName']}"
                elif directory := self._project(volume):
                    spec.mounts[paths[volume["name"]]] = directory
                else:
                    return None
            if self._kubelet.closed.is_set():
                return None
            self.container = self._network.start(spec)
        return self.container

    def _variables(self) -> dict[str, str]:
        variables = {}
        for variable in self._main["env"]:
            match variable:
                case {"value": value}:
                    variables[variable["name"]] = value
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    variables[variable["name"]] = self.name
                case {"valueFrom": {"resourceFieldRef": _}}:
                    variables[variable["name"]] = "0"  # this kubelet reserves nothing
                case _:
                    reference = variable["valueFrom"]["secretKeyRef"]
                    secret = self._data("secrets", reference["name"])
                    if reference["key"] in secret or not reference["optional"]:
                        variables[variable["name"]] = secret[reference["key"]]
        return variables

    def _project(self, volume: Any) -> Path | None:
        """Write a volume's files. The pods share the directory, so the running ones see the update too."""
        if source := volume.get("secret"):
            origin, files = f"secret-{source['secretName']}", self._data("secrets", source["secretName"])
        elif source := volume.get("configMap"):
            origin, files = f"configmap-{source['name']}", self._data("configmaps", source["name"])
        else:
            source, origin = volume["downwardAPI"], self._uid
            keys = {item["path"]: item["fieldRef"]["fieldPath"].split("'")[1] for item in source["items"]}
            files = {path: self._annotations[key] for path, key in keys.items()}
        directory = self._network.directory / f"{self.namespace}-{origin}"
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)
        for name, text in files.items():
            draft = directory / "..draft"
            draft.write_text(text)
            draft.chmod(source["defaultMode"])
            os.chown(draft, 0, self._spec["securityContext"]["fsGroup"])
            draft.replace(directory / name)
        return directory if files else None

    def _data(self, kind: str, name: str) -> dict[str, str]:
        """The data of a Secret or a ConfigMap. Empty if it does not exist."""
        _, stored = self._plane.request("GET", f"/api/v1/namespaces/{self.namespace}/{kind}/{name}")
        data = stored.get("data", {})
        return {key: base64.b64decode(data[key]).decode() for key in data} if kind == "secrets" else data
