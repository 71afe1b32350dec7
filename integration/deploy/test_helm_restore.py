"""The chart's restore: the rendered Jobs, init containers and nodes, each in a container."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import yaml

from integration.deploy.chart import INSECURE, Objects, mounted_config, render
from integration.deploy.containers import IMAGE, Container, Network, Spec
from integration.deploy.tools import output, wait_for

VALUES = (*INSECURE, "config.partitions=2", "backup.existingClaim=backups")
RESTORE = (*VALUES, "replicas=2", "processes=2", "restore.source=/backups/shop")


class Release:
    """Starts the containers of rendered objects. Releases with one name share their volumes."""

    def __init__(self, network: Network, name: str, objects: Objects) -> None:
        self._network, self._name, self._objects = network, name, objects
        self._pod = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]
        self._config = network.directory / f"config-{name}"
        self._config.mkdir(exist_ok=True)
        (self._config / "allsource.yaml").write_text(mounted_config(objects)["data"]["allsource.yaml"])

    def volume(self, number: int) -> Path:
        return self._network.directory / f"volume-{self._name}-{number}"

    def hold(self, number: int) -> Container:
        return self._publish(number, self._start(number, *self._pod["initContainers"]))

    def node(self, number: int) -> Container:
        return self._publish(number, self._start(number, *self._pod["containers"]))

    def fill(self, number: int) -> Container:
        job = self._objects["Job", f"allsource-restore-{number}"]["spec"]["template"]["spec"]
        backups = self._network.directory / "volume-old-0"
        return self._start(number, *job["containers"], mounts={"/backups": backups})

    def _start(self, number: int, container: Any, mounts: dict[str, Path] | None = None) -> Container:
        name = f"allsource-{number}"
        env = {one["name"]: one["value"] for one in container["env"] if "value" in one}
        env["ALLSOURCE_CLUSTER_SECRET"] = "a-secret-for-this-test"
        spec = Spec(name, env | {"ALLSOURCE_NODE_ID": name}, volume_name=f"{self._name}-{number}")
        spec.mounts = {"/etc/allsource/config": self._config, **(mounts or {})}
        spec.command = container.get("command", IMAGE.entrypoint) + container.get("args", [])
        return self._network.start(spec)

    def _publish(self, number: int, container: Container) -> Container:
        nodes = yaml.safe_load((self._config / "allsource.yaml").read_text())["nodes"]
        self._network.publish({nodes[number]["host"]: container.address})
        return container


def wait_for_log(container: Container, text: str) -> None:
    wait_for(lambda: text in container.log(), f"{text!r} in a log")


def test_a_job_follows_its_pod_and_the_pod_cannot_read_the_backups() -> None:
    objects = render(
        *RESTORE, "backup.existingSecret=aws", "restore.source=/backups/shop --undelete --backup=b"
    )
    job = objects["Job", "allsource-restore-1"]["spec"]["template"]["spec"]
    (term,) = job["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["labelSelector"]["matchLabels"] == {"statefulset.kubernetes.io/pod-name": "allsource-1"}
    assert {"name": "data", "persistentVolumeClaim": {"claimName": "data-allsource-1"}} in job["volumes"]
    (main,) = job["containers"]
    assert main["args"] == ["/backups/shop", "--undelete", "--backup=b"]
    assert main["envFrom"] == [{"secretRef": {"name": "aws"}}]
    pod = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]
    assert [volume["name"] for volume in pod["volumes"]] == ["config"]


def test_a_finished_job_stays_for_a_helm_that_waits_for_the_pods() -> None:
    jobs = [one for (kind, _), one in render(*RESTORE).items() if kind == "Job"]
    assert ["ttlSecondsAfterFinished" in job["spec"] for job in jobs] == [False, False]


def test_a_restore_fills_all_volumes_from_one_backup_and_never_repeats(network: Network) -> None:
    old = Release(network, "old", render(*VALUES, "replicas=1", "clusterDomain=old")).node(0)
    wait_for(old.is_healthy, "the old cluster")

    def back_up(data: str) -> None:
        output(old.exec("allsource", "append", "order-1", json.dumps(data), "--timeout=30"))
        output(old.exec("allsource", "backup", f"{IMAGE.volume}/shop"))

    back_up("first")

    wrong = Release(network, "new", render(*RESTORE, "restore.source=/backups/shpo"))
    holds = [wrong.hold(0), wrong.hold(1)]
    assert wrong.fill(0).wait() != 0
    wait_for_log(holds[0], "'/backups/shpo' does not exist")

    new = Release(network, "new", render(*RESTORE))
    assert new.fill(0).wait() == 0
    # As if the Job had been killed just before its end.
    marker = new.volume(0) / "data-2/RESTORING"
    marker.touch()
    os.chown(marker, IMAGE.uid, IMAGE.gid)
    state = new.volume(0) / "restore.json"
    state.write_text(state.read_text().replace("true", "false"))
    back_up("second")
    old.stop()
    assert new.fill(0).wait() == 0
    assert not marker.exists()
    wait_for_log(holds[0], "waiting for the others")
    assert [hold.status() for hold in holds] == [None, None]

    assert new.fill(1).wait() == 0
    nodes: dict[int, Container] = {}

    def start_nodes() -> bool:
        for number, hold in enumerate(holds):
            if number not in nodes and hold.status() is not None:
                assert hold.status() == 0
                nodes[number] = new.node(number)
        return len(nodes) == 2

    wait_for(start_nodes, "the init containers to end")
    read = ("allsource", "read", "order-1", "--timeout=5")
    wait_for(lambda: nodes[1].exec(*read).returncode == 0, "the restored cluster")
    events = output(nodes[1].exec(*read))
    assert "first" in events
    assert "second" not in events

    # Pod 1 loses its volume while pod 0 is down, and its Job runs again, as after `helm rollback`.
    for node in nodes.values():
        node.stop()
    shutil.rmtree(new.volume(1))
    hold, job = new.hold(1), new.fill(1)
    wait_for_log(hold, "this volume is empty")
    wait_for_log(job, "waiting for the pods allsource-0")
    assert new.hold(0).wait() == 0
    new.node(0)
    assert (hold.wait(), job.wait()) == (0, 0)
    assert list(new.volume(1).iterdir()) == []
