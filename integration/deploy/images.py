"""Builds the Dockerfile with Buildah, which needs no engine.

A minimal Debian with Python replaces the default base image, so no registry is needed either.
"""

import os
from pathlib import Path

from integration.deploy.tools import DEPLOY, ROOT, run, tied, tool
from tests.examples import replaced

BASE, BUILT = "localhost/base:latest", "localhost/allsource:built"
WITHOUT_COMPILING = {
    "RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev\n": "",
    "scripts/wheel /wheels": "python -m venv /v && /v/bin/pip wheel --no-deps --wheel-dir /wheels .",
}


class Images:
    """A store of images in a directory. It begins with `BASE`, whose command never exits."""

    def __init__(self, base: Path, directory: Path) -> None:
        self._directory = directory
        empty = self.buildah("from", "scratch")
        self.buildah("copy", empty, base / "system", "/")
        self.buildah(
            "config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", "--cmd=sleep infinity", empty
        )
        self.buildah("commit", "--rm", empty, BASE)

    def buildah(self, *arguments: str | Path) -> str:
        storage = [f"--root={self._directory}/layers", f"--runroot={self._directory}/run"]
        env = {**os.environ, "TMPDIR": str(self._directory), "BUILDAH_ISOLATION": "chroot"}
        # The commands and mounts of a build end with the namespaces, even if the test is killed.
        isolated = [tool("unshare"), "--pid", "--kill-child", "--mount-proc", tool("tini"), "--"]
        command = tied(*isolated, tool("buildah"), "--storage-driver=vfs", *storage, *arguments)
        return run(*command, env=env, timeout=3600).strip()

    def build(self, *, compiled: bool = True) -> None:
        """Build `BUILT`."""
        file = DEPLOY / "docker/Dockerfile"
        if not compiled:
            text = replaced(file.read_text(), WITHOUT_COMPILING)
            file = self._directory / file.name
            file.write_text(text)
        options = ["--pull-never", "--format=docker", f"--build-arg=BASE={BASE}", f"--tag={BUILT}"]
        self.buildah("build", *options, "--file", file, ROOT)

    def archive(self, name: str) -> Path:
        path = self._directory / f"{Path(name).name.partition(':')[0]}.tar"
        self.buildah("push", name, f"docker-archive:{path}:{name}")
        return path
