"""A Kubernetes control plane: etcd, the API server and the controllers that act on the chart's objects.

It listens on loopback. The ports are fixed, so the calling thread must be in a network namespace of the
test (`Network.entered`). There is no scheduler, and `kubelet` runs the pods.
"""

import json
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from integration.deploy.tools import attempt, tied, tool, wait_for
from tests.waiting import DEADLINE_S

PORT = 6443
TOKEN = "a-token-for-this-test"
CONTROLLERS = "statefulset,endpointslice,disruption,serviceaccount,garbagecollector,pvc-protection"


class ControlPlane:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.kubeconfig = directory / "kubeconfig"
        self.certificate = directory / "api/apiserver.crt"
        programs = [str(Path(path).parent) for path in (tool("helm"), tool("kubectl"), sys.executable)]
        self.env = {
            "KUBECONFIG": str(self.kubeconfig),
            "HOME": str(directory),
            "PATH": ":".join([*programs, "/usr/bin", "/bin"]),
        }
        """The whole environment of every tool, so that none can find another cluster."""
        self._lock = threading.Lock()
        self._connection: HTTPSConnection | None = None

    def call(self, name: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Run helm or kubectl."""
        return attempt(tool(name), f"--kubeconfig={self.kubeconfig}", *arguments, env=self.env)

    def request(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """The status and the body of the API server's response."""
        media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": media_type}
        with self._lock:
            if self._connection is None:
                tls = ssl.create_default_context(cafile=self.certificate)
                self._connection = HTTPSConnection("127.0.0.1", PORT, timeout=DEADLINE_S, context=tls)
            try:
                self._connection.request(method, path, None if body is None else json.dumps(body), headers)
                response = self._connection.getresponse()
                text = response.read()
            except OSError:
                self.disconnect()
                raise
        return response.status, json.loads(text) if text.startswith(b"{") else text

    def get(self, path: str) -> Any:
        status, body = self.request("GET", path)
        assert status == 200, body
        return body

    def is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz")[0] == 200
        except OSError:
            return False

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


@contextmanager
def control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Run a control plane. Its logs are in the directory."""
    plane = ControlPlane(directory)
    _write_credentials(plane)
    with ExitStack() as stack:

        def start(name: str, *options: str) -> None:
            with (directory / f"{name}.log").open("w") as log:
                process = subprocess.Popen(
                    tied(tool(name), *options), env=plane.env, stdout=log, stderr=log
                )
            stack.callback(stack.enter_context(process).kill)

        start(
            "etcd",
            f"--data-dir={directory}/etcd",
            "--unsafe-no-fsync",
            "--listen-client-urls=http://127.0.0.1:2379",
            "--advertise-client-urls=http://127.0.0.1:2379",
            "--listen-peer-urls=http://127.0.0.1:2380",
        )
        start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # an endpoint cannot be a loopback address
            f"--secure-port={PORT}",
            "--service-cluster-ip-range=10.90.0.0/24",
            f"--cert-dir={plane.certificate.parent}",
            f"--token-auth-file={directory}/tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=test",
            f"--service-account-key-file={directory}/accounts.key",
            f"--service-account-signing-key-file={directory}/accounts.key",
        )
        stack.callback(plane.disconnect)
        wait_for(plane.is_ready, "the API server", 3 * DEADLINE_S)
        start(
            "kube-controller-manager",
            f"--kubeconfig={plane.kubeconfig}",
            f"--controllers={CONTROLLERS}",
            "--bind-address=127.0.0.1",
            "--secure-port=0",
            "--leader-elect=false",
        )
        yield plane


def _write_credentials(plane: ControlPlane) -> None:
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    (plane.directory / "accounts.key").write_bytes(key)
    (plane.directory / "tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
    server = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": str(plane.certificate)}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    plane.kubeconfig.touch(mode=0o600)
    plane.kubeconfig.write_text(yaml.safe_dump(config))
