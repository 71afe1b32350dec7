"""Renders the Helm chart, and does with the result what the kubelet and the cluster's DNS would do."""

from __future__ import annotations

import base64
import os
from typing import Any

import yaml

from integration.deploy.containers import IMAGE, Container, Network, Spec
from integration.deploy.tools import DEPLOY, attempt, output, tool

CHART = DEPLOY / "helm/allsource"
NAMESPACE = "shop"
INSECURE = ("image.repository=allsource", "insecure=true")
SECURE = (
    "image.repository=allsource",
    "tls.existingSecret=allsource-tls",
    "users.existingSecret=allsource-users",
)

Objects = dict[tuple[str, str], Any]
"""Kubernetes objects by kind and name."""


def options(*values: str) -> list[str]:
    return ["--namespace", NAMESPACE, *(f"--set={value}" for value in values)]


def template(*values: str, release: str = "allsource"):
    return attempt(tool("helm"), "template", release, CHART, *options(*values))


def render(*values: str, release: str = "allsource") -> Objects:
    documents = yaml.safe_load_all(output(template(*values, release=release)))
    return {(one["kind"], one["metadata"]["name"]): one for one in documents}


class Kubelet:
    def __init__(self, network: Network, objects: Objects) -> None:
        self.pods: dict[int, Container] = {}
        self._network = network
        self.objects: Objects = {}
        self.apply(objects)

    def apply(self, objects: Objects) -> None:
        """Take new objects, and update the volumes of the running pods."""
        self.objects |= objects
        self._set = self.objects["StatefulSet", "allsource"]["spec"]
        self._pod = self._set["template"]["spec"]
        (self._container,) = self._pod["containers"]
        for volume in self._pod["volumes"]:
            if "secret" in volume:
                files, mode = self._secret(volume["secret"]["secretName"]), volume["secret"]["defaultMode"]
            else:
                files, mode = self.objects["ConfigMap", volume["configMap"]["name"]]["data"], 0o644
            directory = self._network.directory / f"mounted-{volume['name']}"
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755)
            for name, text in files.items():
                (directory / name).write_text(text)
                (directory / name).chmod(mode)
                os.chown(directory / name, 0, self._pod["securityContext"]["fsGroup"])

    def start(self, ordinal: int) -> None:
        name, env = f"allsource-{ordinal}", {}
        for variable in self._container["env"]:
            match variable:
                case {"value": value}:
                    env[variable["name"]] = value
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    env[variable["name"]] = name
                case _:
                    reference = variable["valueFrom"]["secretKeyRef"]
                    secret = self._secret(reference["name"])
                    if reference["key"] in secret or not reference["optional"]:
                        env[variable["name"]] = secret[reference["key"]]
        paths = {mount["name"]: mount["mountPath"] for mount in self._container["volumeMounts"]}
        volume = paths.pop(self._set["volumeClaimTemplates"][0]["metadata"]["name"])
        mounts = {path: self._network.directory / f"mounted-{name}" for name, path in paths.items()}
        user = self._pod["securityContext"]
        command = IMAGE.entrypoint + self._container["args"]
        spec = Spec(name, env, mounts, volume, command, user["runAsUser"], user["runAsGroup"])
        self.pods[ordinal] = self._network.start(spec)

    def publish(self) -> None:
        """Publish the names of the headless Service."""
        service = self._set["serviceName"]
        headless = self.objects["Service", service]["spec"]
        assert headless["clusterIP"] == "None"
        assert headless["selector"].items() <= self._set["template"]["metadata"]["labels"].items()
        self._network.publish(
            {
                f"{pod.spec.hostname}.{service}.{NAMESPACE}.svc.cluster.local": pod.address
                for ordinal, pod in self.pods.items()
                if headless.get("publishNotReadyAddresses") or self.passes("readiness", ordinal)
            }
        )

    def passes(self, probe: str, *ordinals: int) -> bool:
        """Whether these pods, by default all, pass a probe."""
        get = self._container[f"{probe}Probe"]["httpGet"]
        (port,) = (one["containerPort"] for one in self._container["ports"] if one["name"] == get["port"])
        for pod in (self.pods[ordinal] for ordinal in ordinals or self.pods):
            assert pod.status() is None, pod.log()
            url = f"{get['scheme'].lower()}://{pod.address}:{port}{get['path']}"
            if self._network.curl("--insecure", url)[0] != 200:
                return False
        return True

    def _secret(self, name: str) -> dict[str, str]:
        data = self.objects["Secret", name]["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}
