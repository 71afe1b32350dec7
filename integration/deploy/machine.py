"""A real Kubernetes of one machine: `control_plane` and the scheduler, the kubelet, containerd, runc,
kube-proxy and CoreDNS. Needs Linux, root, cgroups of version 1 and `scripts/deploy-tools --all`.

The machine has its own namespaces, and no interface that leads out of them. Its cgroups are children of the
caller's. The root file system, /sys and the kernel's global settings are read-only for it.

Two processes run this module. `supervise` stays outside, and `serve` runs the programs inside. When the
caller closes the supervisor's input or dies, the supervisor ends the machine and removes what it had.
"""

import json
import os
import resource
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from integration.deploy.control_plane import CONTROLLERS, ControlPlane, control_plane
from integration.deploy.images import BASE
from integration.deploy.tools import ROOT, TOOLS, attempt, output, run, tied, tool, unavailable, wait_for
from tests.waiting import DEADLINE_S

PROGRAMS = TOOLS / "machine"
NAMESPACES = ("cgroup", "ipc", "mnt", "net", "pid", "uts")
MEMORY_BYTES = 3 << 30
NAME = "localhost"
"""The API server reaches the kubelet by this name, so neither listens where a pod could connect."""
ADDRESS, PODS = "10.91.0.1", "10.92.0.0/24"
VOLUMES = 24
"""A deleted claim does not free its volume."""
DNS_TTL_S = 2
MORE_CONTROLLERS = (
    *("cronjob", "job", "namespace", "nodelifecycle", "persistentvolume-binder", "pvc-protection"),
    *("root-ca-cert-publisher", "ttl-after-finished"),
)
KUBELET_SYSCTLS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}
"""The kubelet insists on these values. They are global, so it reads them from ordinary files."""


def cgroups_of(pid: int | str) -> dict[str, Path]:
    """A process's cgroups of version 1, by their controllers."""
    rows = [line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines()]
    return {
        controllers: Path("/sys/fs/cgroup", controllers.removeprefix("name="), path.lstrip("/"))
        for _, controllers, path in rows
        if controllers
    }


def require_support() -> None:
    if sys.platform != "linux" or os.geteuid() != 0:
        unavailable("a cluster of its own needs Linux and root")
    cgroups = cgroups_of("self")
    if "memory" not in cgroups or not all(os.access(group, os.W_OK) for group in cgroups.values()):
        unavailable("a cluster of its own needs writable cgroups of version 1")
    if not (PROGRAMS / "complete").exists():
        unavailable("needs containerd and CoreDNS: run scripts/deploy-tools --all")
    for name in ("etcd", "ip", "kube-apiserver", "kubelet", "nsenter", "tini", "unshare"):
        tool(name)


class Machine:
    """The caller's view of the machine."""

    def __init__(self, directory: Path, supervisor: int) -> None:
        self.directory, self.supervisor = directory, supervisor
        self.kubeconfig = ControlPlane(directory).kubeconfig
        self.cgroups = {
            name: group / f"allsource-{supervisor}" for name, group in cgroups_of("self").items()
        }

    def first_process(self) -> Path:
        return Path("/proc", (self.directory / "first").read_text().strip())

    def enter(self) -> list[str]:
        """The start of a command line that runs in its network."""
        return [tool("nsenter"), f"--net={self.first_process()}/ns/net"]

    def check_containment(self) -> None:
        first = self.first_process()
        assert cgroups_of(first.name) == self.cgroups
        assert int((self.cgroups["memory"] / "memory.limit_in_bytes").read_text()) == MEMORY_BYTES
        for path in ("", "sys", "proc/sys/kernel", "proc/sys/vm"):
            assert os.statvfs(first / "root" / path).f_flag & os.ST_RDONLY, path
        routes = run(*self.enter(), tool("ip"), "--json", "route", "show", "table", "all")
        for route in json.loads(routes):  # only to itself and to its pods
            assert "gateway" not in route, route
            assert route.get("dev", "lo").startswith(("lo", "veth")), route
        ours = {os.readlink(f"/proc/self/ns/{name}") for name in NAMESPACES}
        launcher = (first / "stat").read_text().split()[3]  # `unshare` stays in the caller's pid namespace
        for group, _, _ in os.walk(self.cgroups["memory"]):
            with suppress(OSError):  # a process or a container has just ended
                for pid in set(Path(group, "cgroup.procs").read_text().split()) - {launcher}:
                    assert ours.isdisjoint(os.readlink(f"/proc/{pid}/ns/{name}") for name in NAMESPACES)
                    assert _oom_score(pid) >= _oom_score(), Path(f"/proc/{pid}/cmdline").read_text()

    def leftovers(self) -> list[Path]:
        return [path for path in (self.directory, *self.cgroups.values()) if path.exists()]


def kernel_settings() -> dict[Path, str]:
    """Those that the kubelet, kube-proxy and the network plugin change on a machine of their own."""
    names = [*KUBELET_SYSCTLS, "net/ipv4/ip_forward", "net/netfilter/nf_conntrack_max"]
    return {path: path.read_text() for name in names if (path := Path("/proc/sys", name)).exists()}


@contextmanager
def machine(directory: Path, *archives: Path) -> Iterator[Machine]:
    """Run a machine with the images of the archives, in a new directory. Pods need `BASE`, which holds
    their namespaces."""
    require_support()
    settings = kernel_settings()
    command = [sys.executable, "-m", __name__, "supervise", directory, *archives]
    # In a session of its own, the supervisor survives a signal to the test's process group.
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, start_new_session=True) as supervisor:

        def is_ready() -> bool:
            assert supervisor.poll() is None, "the machine has stopped"
            return (directory / "ready").exists()

        wait_for(is_ready, "the machine", 15 * DEADLINE_S)
        own = Machine(directory, supervisor.pid)
        own.check_containment()
        yield own
    assert (supervisor.returncode, own.leftovers(), kernel_settings()) == (0, [], settings)


def supervise(directory: Path, *archives: Path) -> None:
    me = Machine(directory, os.getpid())
    with ExitStack() as stack:
        directory.mkdir(mode=0o700)
        stack.callback(run, "rm", "-rf", "--one-file-system", directory)
        stack.callback(_print_logs, directory)
        for group in me.cgroups.values():
            group.mkdir()
            stack.callback(wait_for, lambda group=group: _remove_cgroup(group), f"the removal of {group}")
            for name in ("cpuset.cpus", "cpuset.mems"):  # a new cpuset has neither
                if (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
            if (group / "cpu.shares").exists():  # all its processes compete as two
                (group / "cpu.shares").write_text("2048")
        (me.cgroups["memory"] / "memory.limit_in_bytes").write_text(str(MEMORY_BYTES))

        def join_cgroups() -> None:
            for group in me.cgroups.values():
                (group / "cgroup.procs").write_text("0")

        options = [f"--{name.replace('mnt', 'mount')}" for name in NAMESPACES]
        inside = ["sh", "-ec", _set_up(directory), "sh", tool("tini"), "--", sys.executable]
        command = [tool("unshare"), *options, "--kill-child", *inside, "-m", __spec__.name, "serve"]
        process = subprocess.Popen(
            tied(*command, directory, *archives), stdin=subprocess.DEVNULL, preexec_fn=join_cgroups
        )
        stack.callback(stack.enter_context(process).kill)  # the kernel ends a pid namespace with its pid 1
        for number in (signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: os.dup2(os.open(os.devnull, os.O_RDONLY), 0))
        if process.poll() is None:
            os.read(0, 1)  # a signal ends this too: Python repeats the call, now on /dev/null


def _print_logs(directory: Path) -> None:
    for log in sorted(directory.glob("*.log")):
        last = log.read_text(errors="replace").splitlines()[-10:]
        print(f"--- {log.name}", *last, sep="\n", file=sys.stderr)


def _remove_cgroup(top: Path) -> bool:
    for folder, _, files in os.walk(top, topdown=False):
        with suppress(OSError):  # its processes have not exited yet
            if "freezer.state" in files:  # runc freezes a container briefly, and a frozen one cannot exit
                Path(folder, "freezer.state").write_text("THAWED")
            os.rmdir(folder)
    return not top.exists()


def _set_up(directory: Path) -> str:
    """The script that the first process runs in the new namespaces, before its arguments."""
    here = shlex.quote(str(directory))
    lines = [
        f"read id _ < /proc/self/stat; echo $id > {here}/first",  # this /proc is still the caller's
        f"mount --bind {here} {here}; cd {here}; mkdir cni lib log sysctl",
        "mount -t proc proc /proc; mount --bind /proc/sys /proc/sys",
        "mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,ro /proc/sys",
    ]
    for number, (name, value) in enumerate(KUBELET_SYSCTLS.items()):
        lines.append(f"echo {value} > sysctl/{number}; mount --bind sysctl/{number} /proc/sys/{name}")
    # runc would find the caller's cgroups in `mountinfo`, even below another mount.
    lines.append("umount --lazy /sys; mount -t sysfs -o ro sys /sys; mount -t tmpfs cgroup /sys/fs/cgroup")
    for controllers in cgroups_of("self"):
        target = f"/sys/fs/cgroup/{controllers.removeprefix('name=')}"
        options = f"none,{controllers}" if "=" in controllers else controllers
        lines.append(f"mkdir {target}; mount -t cgroup -o {options} cgroup {target}")
    lines += [
        "mount --bind /dev/null /dev/kmsg; mount -t tmpfs run /run",
        "mount --bind lib /var/lib; mount --bind log /var/log; mount -o remount,bind,ro /",
        "mount --make-rshared /",  # for the pods; `unshare` has made every mount private
        f"hostname {NAME}; echo 1 > /proc/sys/net/ipv4/ip_forward",
        f"{shlex.quote(tool('ip'))} -batch - <<END",
        "link set lo up",
        f"address add {ADDRESS}/32 dev lo",
        f"route add blackhole {PODS}",  # nothing answers for a deleted pod, as in a real network
        "END",
        f'cd {shlex.quote(str(ROOT))}; exec "$@"',
    ]
    return "\n".join(lines)


def serve(directory: Path, *archives: Path) -> None:
    assert os.getppid() == 1, "only the supervisor runs this"
    os.chdir(directory)
    with control_plane(directory) as plane:
        search = [PROGRAMS / "bin", PROGRAMS / "usr/bin", PROGRAMS / "usr/sbin", TOOLS / "bin", "/usr/sbin"]
        env = {"PATH": ":".join([*map(str, search), plane.env["PATH"]]), "TMPDIR": "/run"}
        env["LD_LIBRARY_PATH"] = ":".join(map(str, PROGRAMS.glob("usr/lib/*-linux-*")))
        for name, content in _files(plane.kubeconfig).items():
            Path(name).write_text(content if isinstance(content, str) else json.dumps(content))
        kubeconfig = f"--kubeconfig={plane.kubeconfig}"
        quiet = [kubeconfig, "--leader-elect=false", "--secure-port=0"]
        controllers = ",".join(name for name in MORE_CONTROLLERS if name not in CONTROLLERS)
        programs = {
            "containerd": ["containerd", "--config=containerd.toml"],
            "controllers": ["kube-controller-manager", *quiet, f"--controllers={controllers}"],
            "scheduler": ["kube-scheduler", *quiet],
            "kubelet": ["kubelet", kubeconfig, "--config=kubelet.json", f"--node-ip={ADDRESS}"],
            "proxy": ["kube-proxy", "--config=proxy.json"],
            "dns": ["coredns", "-conf", "Corefile"],
        }
        running = {}
        for name, command in programs.items():
            with open(f"{name}.log", "w") as log:
                running[name] = subprocess.Popen(command, env=env, stdout=log, stderr=log)
            if name == "containerd":
                wait_for(lambda: attempt("ctr", "version", env=env).returncode == 0, name, 3 * DEADLINE_S)

        for archive in archives:
            run("ctr", "--namespace=k8s.io", "images", "import", archive, env=env, timeout=600)
        Path("volumes.json").write_text(
            json.dumps({"apiVersion": "v1", "kind": "List", "items": _volumes()})
        )
        output(plane.call("kubectl", "create", "--filename=volumes.json"))
        for condition in ("create", "condition=Ready"):
            output(plane.call("kubectl", "wait", f"node/{NAME}", f"--for={condition}", "--timeout=4m"))
        Path("ready").touch()
        while not (ended := [name for name, process in running.items() if process.poll() is not None]):
            time.sleep(1)
        sys.exit(f"the machine's {ended[0]} has exited")


def _files(kubeconfig: Path) -> dict[str, Any]:
    unused = [
        "internal.v1.opt",
        *(f"snapshotter.v1.{name}" for name in ("aufs", "btrfs", "devmapper", "zfs")),
    ]
    addresses = {"type": "host-local", "subnet": PODS, "routes": [{"dst": "0.0.0.0/0"}]}
    return {
        "containerd.toml": f"""
            version = 2
            disabled_plugins = {json.dumps([f"io.containerd.{name}" for name in unused])}
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{BASE}"
            disable_apparmor = true  # it would load a profile into the kernel
            restrict_oom_score_adj = true
            cni.bin_dir = "{PROGRAMS}/usr/lib/cni"
            cni.conf_dir = "{kubeconfig.parent}/cni"
            """,
        "kubelet.json": {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": "127.0.0.1",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "clusterDNS": [ADDRESS],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "volumePluginDir": "/run/volume-plugins",
            "syncFrequency": "5s",  # pods get a changed ConfigMap or Secret sooner
            "failCgroupV1": False,
            "failSwapOn": False,
            # The computer is not the kubelet's to tune, and its free space is no reason to evict a pod.
            "protectKernelDefaults": True,
            "oomScoreAdj": _oom_score(),
            "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            "makeIPTablesUtilChains": False,
            "enforceNodeAllocatable": [],
            "localStorageCapacityIsolation": False,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"memory.available": "0%"},
        },
        "proxy.json": {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": str(kubeconfig)},
            "mode": "nftables",
            "clusterCIDR": PODS,
            "oomScoreAdj": _oom_score(),
            # Zero leaves these settings alone.
            "conntrack": {"maxPerCore": 0, "tcpCloseWaitTimeout": "0s", "tcpEstablishedTimeout": "0s"},
        },
        "Corefile": f"""
            . {{
                bind {ADDRESS}
                kubernetes cluster.local {{
                    kubeconfig {kubeconfig}
                    ttl {DNS_TTL_S}
                }}
                cache {DNS_TTL_S}
            }}
            """,
        "cni/pods.conflist": {
            "cniVersion": "1.0.0",
            "name": "pods",
            "plugins": [{"type": "ptp", "ipam": addresses}],
        },
    }


def _oom_score(pid: str = "self") -> int:
    """By default, Kubernetes lowers its own, so that the kernel kills other processes first."""
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text())


def _volumes() -> list[Any]:
    """The default storage class and its volumes. The kubelet applies `fsGroup` to a `local` volume."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NAME]}]}
    objects: list[Any] = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    for number in range(VOLUMES):
        path = Path(f"volumes/{number}").absolute()
        (path / "lost+found").mkdir(mode=0o700, parents=True)  # a new file system is not empty
        spec = {
            "storageClassName": "local",
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Ti"},
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
        }
        metadata = {"name": f"local-{number}"}
        objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
    return objects


if __name__ == "__main__":
    {"supervise": supervise, "serve": serve}[sys.argv[1]](*map(Path, sys.argv[2:]))
