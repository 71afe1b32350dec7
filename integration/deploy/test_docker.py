"""The image's command line and health check, and the Compose file, run in namespaces."""

import json
import os
import re
import signal
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from integration.deploy.containers import IMAGE, Network, Spec
from integration.deploy.tools import DEPLOY, ROOT, attempt, output, run, tool, wait_for

SECRET = {"ALLSOURCE_CLUSTER_SECRET": "a-secret-for-this-test"}
ONE_NODE = {**SECRET, "ALLSOURCE__INSECURE": "true"}


def compose_config(env: dict[str, str]):
    options = ["--env-file", os.devnull, "-f", DEPLOY / "compose/compose.yaml"]
    return attempt(tool("docker-compose"), *options, "config", "--format", "json", env=env)


def test_compose_requires_a_secret() -> None:
    done = compose_config({})
    assert done.returncode != 0
    assert "ALLSOURCE_CLUSTER_SECRET" in done.stderr


def test_the_build_context_has_every_file_of_the_wheel() -> None:
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    included = [line[1:] for line in lines if line.startswith("!")]
    folders = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"]
    needed = set(run("git", "ls-files", *folders.values(), *IMAGE.files.values(), cwd=ROOT).split())
    assert needed - set(run("git", "ls-files", *included, cwd=ROOT).split()) == {"config/README.md"}


def test_the_image_has_the_libraries_of_every_feature_in_the_tested_versions() -> None:
    def pins(*locks: str) -> dict[str, str]:
        text = "".join((ROOT / lock).read_text() for lock in locks)
        return dict(re.findall(r"^([\w.-]+)==(\S+)", text, re.MULTILINE))

    installed = pins(*re.findall(r"-r (\S+\.lock)", (DEPLOY / "docker/Dockerfile").read_text()))
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    features = extras.keys() - {"all", "compile", "dev", "integrations"}
    features -= {"django", "sqlalchemy"}  # only an application uses them, and no command
    assert {Requirement(text).name for extra in features for text in extras[extra]} <= installed.keys()
    assert installed.items() <= pins("scripts/locks/requirements.lock").items()


def test_the_compose_cluster_survives_late_names_and_a_new_address(network: Network) -> None:
    project = json.loads(output(compose_config(SECRET)))
    specs = {
        name: Spec(
            service["hostname"],
            service["environment"],
            {one["target"]: Path(project["configs"][one["source"]]["file"]) for one in service["configs"]},
            volume=service["volumes"][0]["target"],
        )
        for name, service in project["services"].items()
    }
    nodes = {name: network.start(spec) for name, spec in specs.items()}

    def request(name: str, path: str, *options: str) -> tuple[int, str]:
        """A request from the Docker host to a published port."""
        (port,) = project["services"][name]["ports"]
        published = f"localhost:{port['published']}"
        forward = f"{published}:{nodes[name].address}:{port['target']}"
        return network.curl("--connect-to", forward, f"http://{published}{path}", *options)

    wait_for(lambda: all(request(name, "/health/live")[0] == 200 for name in nodes), "live nodes")
    assert not nodes["n1"].is_healthy()
    network.publish({name: node.address for name, node in nodes.items()})
    wait_for(lambda: all(node.is_healthy() for node in nodes.values()), "healthy nodes")
    output(nodes["n1"].exec("allsource", "append", "order-1", '"before"'))

    nodes["n2"].stop(signal.SIGKILL)
    network.disconnect(nodes["n2"])
    output(nodes["n1"].exec("allsource", "append", "order-1", '"during"', "--timeout", "30"))
    nodes["n2"] = network.start(specs["n2"])
    network.publish({"n2": nodes["n2"].address})
    wait_for(nodes["n2"].is_healthy, "n2 under its new address")

    assert nodes["n1"].stop() == 0  # from here on, every quorum includes n2
    wait_for(lambda: request("n2", "/v1/streams/order-1/events")[0] == 200, "a read")
    events = json.loads(request("n2", "/v1/streams/order-1/events")[1])["events"]
    assert [event["data"] for event in events] == ["before", "during"]


@pytest.mark.parametrize("entrypoint", [IMAGE.entrypoint, ["allsource"]], ids=["tini", "node"])
def test_sigterm_to_pid_1_is_a_graceful_shutdown(network: Network, entrypoint: list[str]) -> None:
    node = network.start(Spec("n1", ONE_NODE, command=entrypoint + IMAGE.command))
    wait_for(node.is_healthy, "a healthy node")
    status = dict(
        line.split(":", 1) for line in Path(f"/proc/{node.init()}/status").read_text().splitlines()
    )
    assert (status["Uid"].split()[0], int(status["CapEff"], 16)) == ("10001", 0)
    assert output(node.exec("cat", "/proc/1/comm")).strip() == entrypoint[0]
    assert node.exec("touch", "/etc/file").returncode != 0
    output(node.exec("allsource", "append", "order-1", "1"))
    assert node.stop() == 0
    assert "peer=127.0.0.1" not in node.log()  # the health check causes no warning


def test_sigterm_stops_a_container_that_is_still_starting(network: Network) -> None:
    """The node waits for its config file, a pipe, and so has no signal handlers yet."""
    pipe = network.directory / "pipe"
    os.mkfifo(pipe)
    pipe.chmod(0o644)
    node = network.start(Spec("n1", ONE_NODE, {IMAGE.env["ALLSOURCE_CONFIG"]: pipe}))
    writers: list[int] = []

    def is_reading() -> bool:
        try:
            writers.append(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True

    wait_for(is_reading, "the node to open its config file")
    try:
        assert node.stop() in (0, 128 + signal.SIGTERM)
    finally:
        os.close(writers[0])


def test_the_image_does_not_start_unprotected_unless_told_to(network: Network) -> None:
    node = network.start(Spec("n1", SECRET))
    wait_for(lambda: node.status() is not None, "the exit")
    assert node.status() == 2
    assert "insecure" in node.log()
