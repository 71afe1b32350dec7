"""Builds the Dockerfile, and runs the result."""

import json
import re
import signal
from pathlib import Path

import pytest

from integration.deploy.containers import IMAGE, Network, Spec
from integration.deploy.images import BUILT, Images
from integration.deploy.tools import output, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(5400)]


@pytest.fixture
def image(base: Path, tmp_path: Path) -> Path:
    """The root directory of the built image."""
    images = Images(base, tmp_path)
    images.build()

    # The other tests, and `Container`, take these from the text of the Dockerfile.
    config = json.loads(images.buildah("inspect", "--type=image", BUILT))["Docker"]["config"]
    assert (config["Entrypoint"], config["Cmd"]) == (IMAGE.entrypoint, IMAGE.command)
    assert config["Healthcheck"]["Test"] == ["CMD", *IMAGE.health_check]
    assert config["User"] == f"{IMAGE.uid}:{IMAGE.gid}"
    assert dict(text.split("=", 1) for text in config["Env"]) == IMAGE.env
    return Path(images.buildah("mount", images.buildah("from", "--pull-never", BUILT)))


def test_the_built_image_runs_a_compiled_node_that_keeps_its_events(image: Path, network: Network) -> None:
    assert (image / IMAGE.volume.lstrip("/")).stat().st_uid == IMAGE.uid
    env = {"ALLSOURCE_CLUSTER_SECRET": "a-secret-for-this-test", "ALLSOURCE__INSECURE": "true"}
    spec = Spec("n1", env, image=image)
    node = network.start(spec)
    wait_for(node.is_healthy, "a healthy node")
    assert re.search(r"compiled\W+true", node.log(), re.IGNORECASE)
    output(node.exec("python", "-c", "import asyncpg, boto3, pyarrow"))
    output(node.exec("allsource", "append", "order-1", '"before the kill"', "--timeout=60"))
    node.stop(signal.SIGKILL)

    node = network.start(spec)
    wait_for(node.is_healthy, "the restarted node")
    assert "before the kill" in output(node.exec("allsource", "read", "order-1", "--timeout=60"))
    output(node.exec("allsource", "backup", f"{IMAGE.volume}/backups", "--timeout=60"))
    assert node.stop() == 0
