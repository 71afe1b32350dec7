"""Runs what `deploy/` describes without a container engine. Needs Linux and root.

A container here is a process with its own network, mount, UTS and pid namespaces, a read-only root
directory, no capabilities and the image's user. The entry point, the variables, the copied files and the
health check come from the Dockerfile. This checkout's environment stands in for the installed wheel.
Names resolve through one hosts file, which the test changes while the containers run.
"""

import ctypes
import json
import os
import shlex
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from integration.deploy.tools import DEPLOY, ROOT, attempt, run, tied, tool, unavailable, wait_for


class Image:
    """The last stage of the Dockerfile."""

    def __init__(self) -> None:
        stage = (DEPLOY / "docker/Dockerfile").read_text().replace("\\\n", " ").rpartition("\nFROM ")[2]
        lines = [line.split(" ", 1) for line in stage.splitlines()[1:] if line[:1].isupper()]
        last = dict(lines)
        self.entrypoint: list[str] = json.loads(last["ENTRYPOINT"])
        self.command: list[str] = json.loads(last["CMD"])
        self.health_check: list[str] = json.loads(last["HEALTHCHECK"].partition(" CMD ")[2])
        self.uid, self.gid = map(int, last["USER"].split(":"))
        self.volume, self.directory = last["VOLUME"], last["WORKDIR"]
        self.env = dict(text.split("=", 1) for word, text in lines if word == "ENV")
        copies = [text.split() for word, text in lines if word == "COPY" and "--from" not in text]
        self.files = {target: ROOT / source for source, target in copies}


IMAGE = Image()


@dataclass
class Spec:
    """What a manifest says about one container."""

    hostname: str
    env: dict[str, str]
    mounts: dict[str, Path] = field(default_factory=dict)
    volume: str = IMAGE.volume
    command: list[str] = field(default_factory=lambda: IMAGE.entrypoint + IMAGE.command)
    uid: int = IMAGE.uid
    gid: int = IMAGE.gid
    volume_name: str = ""
    """By default, the host name."""
    image: Path | None = None
    """The root directory of a built image, to run instead of this checkout."""


class Network:
    """A bridge in a namespace of its own, and the containers that are attached to it."""

    def __init__(self, directory: Path) -> None:
        if sys.platform != "linux" or os.geteuid() != 0:
            unavailable("namespaces need Linux and root")
        self.directory = directory
        self.hosts = directory / "hosts"
        self.containers: list[Container] = []
        self._name = f"allsource-{uuid.uuid4().hex[:8]}"
        self._namespaces: list[str] = []
        self._names: dict[str, str] = {}
        self.hosts.touch()
        self.hosts.chmod(0o644)
        self._write_hosts()

    def open(self) -> None:
        # A command writes bytecode under its umask of 077. A container's user could not read that, and
        # would compile those modules at each start.
        if sys.pycache_prefix:
            attempt("chmod", "-R", "a+rX", sys.pycache_prefix)
        self._add(self._name)
        self._ip(self._name, "link add br0 type bridge", "address add 10.89.0.254/24 dev br0")
        self._ip(self._name, "link set br0 up")

    def close(self) -> None:
        for container in self.containers:
            container.stop(signal.SIGKILL)
            print(f"--- {container.spec.hostname} at {container.address}\n{container.log()}")
        for namespace in self._namespaces:
            run(tool("ip"), "netns", "delete", namespace)

    def publish(self, addresses: dict[str, str]) -> None:
        """Add or change names."""
        self.publish_only(self._names | addresses)

    def publish_only(self, addresses: dict[str, str]) -> None:
        if addresses != self._names:
            self._names = addresses
            self._write_hosts()

    def _write_hosts(self) -> None:
        """The file is rewritten in place, because the containers have it mounted, and is never empty."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in self._names.items())]
        with self.hosts.open("r+") as file:
            file.write(("\n".join(lines) + "\n").ljust(self.hosts.stat().st_size, "\n"))

    def start(self, spec: Spec) -> Container:
        """Start a container under a new address, with what its volume held before."""
        number = len(self.containers) + 1
        namespace, address = f"{self._name}-{number}", f"10.89.0.{number}"
        self._add(namespace)
        self._ip(
            self._name,
            f"link add v{number} type veth peer name eth0 netns {namespace}",
            f"link set v{number} master br0 up",
        )
        self._ip(namespace, f"address add {address}/24 dev eth0", "link set eth0 up")
        self.containers.append(Container(spec, self, namespace, address))
        return self.containers[-1]

    def disconnect(self, container: Container) -> None:
        """Drop all packets to the container's address, as when its pod is gone."""
        self._ip(self._name, f"link delete v{self.containers.index(container) + 1}")

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread to the bridge, and with it the threads and processes that it starts."""
        with open("/proc/thread-self/ns/net") as outside, open(f"/run/netns/{self._name}") as inside:
            _enter(inside.fileno())
            try:
                yield
            finally:
                _enter(outside.fileno())

    def inside(self, *command: str | Path) -> list[str | Path]:
        """A command line that runs on the bridge, where the kubelet or the Docker host would be."""
        return [tool("ip"), "netns", "exec", self._name, *command]

    def curl(self, *arguments: str | Path) -> tuple[int, str]:
        """The status, or 0 without a response, and the body."""
        options = ["-s", "--noproxy", "*", "--max-time", "10", "--write-out", "\n%{http_code}"]
        body, _, status = attempt(*self.inside(tool("curl"), *options, *arguments)).stdout.rpartition("\n")
        return int(status), body

    def _add(self, namespace: str) -> None:
        run(tool("ip"), "netns", "add", namespace)
        self._namespaces.append(namespace)
        self._ip(namespace, "link set lo up")

    def _ip(self, namespace: str, *commands: str) -> None:
        run(tool("ip"), "-n", namespace, "-batch", "-", input="\n".join(commands))


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, 0) != 0:
        raise OSError(ctypes.get_errno(), "setns failed")


class Container:
    def __init__(self, spec: Spec, network: Network, namespace: str, address: str) -> None:
        self.spec, self.address = spec, address
        self._log = network.directory / f"{namespace}.log"
        root = network.directory / namespace
        script = [*self._file_system(root, network), ["hostname", spec.hostname]]
        script.append(["exec", tool("chroot"), str(root), *self._as_user(spec.command)])
        unshare = [tool("unshare"), "--mount", "--uts", "--pid", "--fork", "--kill-child"]
        shell = ["sh", "-ec", "\n".join(map(shlex.join, script))]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                tied(tool("nsenter"), f"--net=/run/netns/{namespace}", *unshare, *shell),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                umask=0o022,
            )

    def _programs(self) -> dict[str, Path]:
        if (image := self.spec.image) is not None:
            folders = [image / name for name in ("usr", "bin", "lib", "lib64", "etc", "opt")]
            return {f"/{folder.name}": folder for folder in folders if folder.exists()}
        system = ["/usr", "/bin", "/lib", "/lib64", "/etc/ld.so.cache", sys.base_prefix, ROOT, sys.prefix]
        # An environment may keep packages and bytecode elsewhere.
        system += [path for path in sys.path if path.endswith("site-packages")]
        system += [sys.pycache_prefix] if sys.pycache_prefix else []
        mounts = {str(path): Path(path) for path in system if Path(path).exists()}
        return mounts | {
            "/opt/allsource": Path(sys.prefix),
            "/tools/tini": Path(tool("tini")),
            **IMAGE.files,
        }

    def _file_system(self, root: Path, network: Network) -> list[list[str]]:
        """The commands that assemble the root directory. The mounts end with the mount namespace."""
        volume = network.directory / f"volume-{self.spec.volume_name or self.spec.hostname}"
        volume.mkdir(mode=0o700, exist_ok=True)
        os.chown(volume, self.spec.uid, self.spec.gid)
        mounts = {**self._programs(), "/etc/hosts": network.hosts, **self.spec.mounts}
        script = [
            ["mkdir", str(root)],
            ["mount", "-t", "tmpfs", "-o", "mode=755", "root", str(root)],
            [
                "mkdir",
                "-p",
                *(f"{root}{path}" for path in ("/proc", "/dev", "/etc", IMAGE.directory, self.spec.volume)),
            ],
            ["sh", "-c", 'echo "hosts: files" > "$0"', f"{root}/etc/nsswitch.conf"],
        ]
        for target, source in mounts.items():
            script.append(
                ["install", *(["-d"] if source.is_dir() else ["-D", "/dev/null"]), f"{root}{target}"]
            )
        for target, source in mounts.items():
            script.append(["mount", "--bind", "-o", "ro", str(source), f"{root}{target}"])
        for device in ("/dev/null", "/dev/urandom"):
            script += [["touch", f"{root}{device}"], ["mount", "--bind", device, f"{root}{device}"]]
        return [
            *script,
            ["mount", "--bind", str(volume), f"{root}{self.spec.volume}"],
            ["mount", "-t", "proc", "proc", f"{root}/proc"],
            ["mount", "-o", "remount,bind,ro", str(root)],
        ]

    def _as_user(self, command: list[str]) -> list[str]:
        env = {**IMAGE.env, **self.spec.env, "PATH": IMAGE.env["PATH"] + ":/tools"}
        if self.spec.image is None:
            env |= {name: os.environ[name] for name in ("PYTHONPYCACHEPREFIX",) if name in os.environ}
        user = [f"--reuid={self.spec.uid}", f"--regid={self.spec.gid}", "--clear-groups"]
        limits = ["--no-new-privs", "--bounding-set=-all", "--inh-caps=-all", "--pdeathsig=keep"]
        variables = [f"{name}={value}" for name, value in env.items()]
        return ["setpriv", *user, *limits, "env", "-i", f"--chdir={IMAGE.directory}", *variables, *command]

    def init(self) -> int:
        """The id of the container's pid 1, as this process sees it. Raises `OSError` if it has exited."""
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        wait_for(lambda: self.status() is not None or children.read_text(), "the container's first process")
        if pid := children.read_text():
            return int(pid)
        raise ProcessLookupError("the container has exited")

    def exec(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Like `docker exec` and `kubectl exec`. Raises `OSError` if the container has exited."""
        pid = self.init()
        program = Path(f"/proc/{pid}/comm")
        name = next(Path(word).name for word in self.spec.command if Path(word).name != "nohup")
        wait_for(lambda: program.read_text().strip() == name, "the entry point")
        enter = [tool("nsenter"), f"--target={pid}", "--net", "--mount", "--uts", "--pid", "--root"]
        return attempt(*enter, *self._as_user(list(command)), stdin=subprocess.DEVNULL)

    def is_healthy(self) -> bool:
        assert self.status() is None, self.log()
        return self.exec(*IMAGE.health_check).returncode == 0

    def status(self) -> int | None:
        return self._process.poll()

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal pid 1, and return the exit status."""
        if self.status() is None:
            with suppress(FileNotFoundError, ProcessLookupError):  # it has just exited by itself
                os.kill(self.init(), number)
        return self.wait()

    def wait(self) -> int:
        return self._process.wait(60)

    def log(self) -> str:
        return self._log.read_text()
