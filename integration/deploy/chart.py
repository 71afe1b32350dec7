"""Renders the Helm chart."""

from pathlib import Path
from typing import Any

import yaml

from integration.deploy.tools import DEPLOY, ROOT, attempt, output, tool
from tests.releases.builds import build_of

CHART = DEPLOY / "helm/allsource"
NAMESPACE = "shop"
INSECURE = ("image.repository=allsource", "insecure=true")
SECURE = (
    "image.repository=allsource",
    "tls.existingSecret=allsource-tls",
    "users.existingSecret=allsource-users",
)
EVERYTHING = (
    *SECURE,
    *("tls.clientCertificates=true", "existingSecret=own", "antiAffinity.mode=preferred", "replicas=5"),
    *("image.pullSecrets={pull}", "nodeSelector.disk=ssd", "tolerations[0].operator=Exists"),
    *("priorityClassName=high", "podLabels.team=a", "podAnnotations.a=b", "service.annotations.a=b"),
    *("extraEnv[0].name=A", "extraEnv[0].value=b", "persistence.storageClass=fast"),
    *("allowedHosts={events.example}", "zones={a,b,c,a,b}", "shutdown.waitSeconds=0", "processes=2"),
    *("backup.destination=s3://bucket/shop", "backup.existingSecret=aws", "backup.serviceAccountName=s3"),
    "restore.source=s3://bucket/old --until 2026-01-31T12:00:00Z --undelete",
    "topologySpreadConstraints[0].topologyKey=topology.kubernetes.io/zone",
    "topologySpreadConstraints[0].maxSkew=1",
    "topologySpreadConstraints[0].whenUnsatisfiable=DoNotSchedule",
)

Objects = dict[tuple[str, str], Any]
"""Kubernetes objects by kind and name."""


def chart_of(commit: str) -> Path:
    """The chart of a released commit."""
    return build_of(commit).source / CHART.relative_to(ROOT)


def options(*values: str) -> list[str]:
    return ["--namespace", NAMESPACE, *(f"--set={value}" for value in values)]


def template(*values: str, release: str = "allsource", chart: Path = CHART):
    return attempt(tool("helm"), "template", release, chart, *options(*values))


def render(*values: str, release: str = "allsource", chart: Path = CHART) -> Objects:
    documents = yaml.safe_load_all(output(template(*values, release=release, chart=chart)))
    return {(one["kind"], one["metadata"]["name"]): one for one in documents}


def mounted_config(objects: Objects) -> Any:
    """The ConfigMap that the nodes' pods mount."""
    volumes = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]["volumes"]
    (name,) = (volume["configMap"]["name"] for volume in volumes if "configMap" in volume)
    return objects["ConfigMap", name]
