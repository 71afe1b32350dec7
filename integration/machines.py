"""Machines on a private network. Each has its own addresses, host name, `/etc/hosts` and home directory.

The namespaces have no names and no link to the real network, and they disappear with their processes. Needs
root, `ip` (iproute2), and `unshare` and `nsenter` (util-linux).
"""

import functools
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path

_NAMESPACES = ("--net", "--uts", "--mount")
_COMMAND_S = 120

_SSH = """#!/bin/sh
# Stands in for `ssh HOST COMMAND`.
exec {directory}/"${{1%%.*}}"/enter sh -c "$2"
"""


@functools.cache
def why_unavailable() -> str:
    """Why machines cannot be created here; empty if they can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need root on Linux"
    if missing := [name for name in ("ip", "unshare", "nsenter", "hostname") if not shutil.which(name)]:
        assert not os.environ.get("CI_TOOLS_REQUIRED"), f"install {missing}"
        return f"needs {', '.join(missing)}"
    probe = ["unshare", *_NAMESPACES, "ip", "link", "add", "br0", "type", "bridge"]
    done = subprocess.run(probe, capture_output=True, text=True, check=False)
    return f"cannot create namespaces: {done.stderr.strip()}" if done.returncode else ""


class Machine:
    """One boot of a machine. Its home directory outlasts it."""

    def __init__(self, directory: Path, name: str, stack: ExitStack) -> None:
        self.name = name
        self.home = directory / name / "home"
        self.home.mkdir(parents=True, exist_ok=True)
        self.environment = {"PYTHONPYCACHEPREFIX": sys.pycache_prefix or ""}  # where the bytecode is
        self._hosts, switch, self._enter = (directory / name / one for one in ("hosts", "switch", "enter"))
        self._processes: list[subprocess.Popen] = []
        self.resolve({})
        switch.write_text("passwd: files\ngroup: files\nhosts: files\n")
        boot = (
            'hostname "$1" && mount --bind "$2" /etc/hosts && mount --bind "$3" /etc/nsswitch.conf'
            " && ip link set lo up && echo up && exec cat"
        )
        holder = subprocess.Popen(
            [
                "unshare",
                *_NAMESPACES,
                "--propagation=private",
                "sh",
                "-c",
                boot,
                "sh",
                name,
                self._hosts,
                switch,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        stack.enter_context(holder)
        self._processes.append(holder)
        stack.callback(self.kill)
        assert holder.stdout.readline() == b"up\n"
        self.pid = holder.pid
        path = os.pathsep.join([str(directory), str(Path(sys.executable).parent), os.environ["PATH"]])
        enter = ["nsenter", f"--target={self.pid}", *_NAMESPACES, "env", "-i", f"--chdir={self.home}"]
        self._enter.write_text(
            f'#!/bin/sh\nexec {shlex.join([*enter, f"HOME={self.home}", f"PATH={path}"])} "$@"\n'
        )
        self._enter.chmod(0o700)

    def resolve(self, addresses: dict[str, str]) -> None:
        """Replace the names that this machine knows. As on Debian, its own name is 127.0.1.1."""
        own = {host: "127.0.1.1" for host in addresses if host.partition(".")[0] == self.name}
        lines = [f"{ip} {host}\n" for host, ip in {"localhost": "127.0.0.1", **addresses, **own}.items()]
        self._hosts.write_text("".join(lines))

    def run(self, script: str) -> str:
        """Run a shell script, which must succeed, and return its output."""
        done = subprocess.run(
            self._command(script), capture_output=True, text=True, timeout=_COMMAND_S, check=False
        )
        assert done.returncode == 0, f"on {self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, script: str, output: Path) -> subprocess.Popen:
        """Start a shell script. The process becomes its last line."""
        before, _, last = script.strip().rpartition("\n")
        with output.open("ab") as file:
            process = subprocess.Popen(self._command(f"{before}\nexec {last}"), stdout=file, stderr=file)
        self._processes.append(process)
        return process

    def kill(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def _command(self, script: str) -> list[str]:
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [str(self._enter), *variables, "sh", "-ec", script]


class Network(ExitStack):
    """A workstation, and the machines that are attached to its bridge. Leaving the context kills them."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._numbers = count(2)
        self.addresses: dict[str, str] = {}
        """The IP address of each machine by its short name."""

    def boot_workstation(self) -> Machine:
        ssh = self._directory / "ssh"
        ssh.write_text(_SSH.format(directory=shlex.quote(str(self._directory))))
        ssh.chmod(0o700)
        self._workstation = Machine(self._directory, "workstation", self)
        self._workstation.run(
            "ip link add br0 address 02:00:00:00:00:01 up type bridge; ip address add 10.88.0.1/24 dev br0"
        )
        return self._workstation

    def boot(self, name: str) -> Machine:
        """Boot a machine at an address that has not been used before."""
        machine = Machine(self._directory, name, self)
        self.addresses[name] = f"10.88.0.{next(self._numbers)}"
        self._workstation.run(
            f"ip link add {name} type veth peer name eth0 netns {machine.pid}\n"
            f"ip link set {name} master br0 up"
        )
        machine.run(f"ip link set eth0 up; ip address add {self.addresses[name]}/24 dev eth0")
        return machine

    def crash(self, machine: Machine) -> None:
        """Disconnect the machine before killing it, so that its peers see no connection close."""
        self._workstation.run(f"ip link delete {machine.name}")
        machine.kill()
