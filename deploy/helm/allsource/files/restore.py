"""The restore of a release. Arguments: the part, and the scheme of the HTTP port.

`fill` runs in a Job, once for each volume, and also takes the arguments of `allsource restore`. `hold` is
the pods' init container, and keeps a node from founding an empty cluster. It has no access to the backups,
so a pod that restarts or loses its volume cannot repeat the restore.

No node starts until every volume is filled. A running node therefore shows that the restore is over, and
that an empty volume is a lost or a new one, which the cluster fills.
"""

import json
import os
import ssl
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socket import AF_INET, AF_INET6, has_dualstack_ipv6
from typing import NamedTuple

import yaml

STATE_PORT, HTTP_PORT = 7100, 8101
TIMEOUT_S = 5
STATE_FILE = Path("/var/lib/allsource/restore.json")
"""Exists from the start of the restore until all volumes are filled."""


class State(NamedTuple):
    """How far the restore of one volume is."""

    backup: str = ""
    """The backup that counts as the newest, or empty if none was chosen."""
    is_filled: bool = False
    report: str = ""
    """The output of the last attempt."""

    @classmethod
    def load(cls) -> State | None:
        try:
            return cls(*json.loads(STATE_FILE.read_bytes()))
        except FileNotFoundError:
            return None

    def save(self) -> None:
        draft = STATE_FILE.with_suffix(".new")
        with draft.open("w") as file:
            json.dump(self, file)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(STATE_FILE)


class Peers(NamedTuple):
    """What the other pods have answered."""

    states: list[State]
    running: list[str]
    silent: list[str]


def get(host: str, port: int, scheme: str = "HTTP") -> bytes | None:
    """The body of a pod's response, if any. No credential is sent, so the certificate is not verified."""
    connection = HTTPConnection(host, port, timeout=TIMEOUT_S)
    if scheme == "HTTPS":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(host, port, timeout=TIMEOUT_S, context=tls)
    try:
        connection.request("GET", "/health/live")
        response = connection.getresponse()
        return response.read() if response.status == 200 else None
    except OSError, HTTPException:
        return None
    finally:
        connection.close()


class Pod:
    """This pod, as the config file describes it."""

    def __init__(self, scheme: str) -> None:
        name, self._scheme = os.environ["ALLSOURCE_NODE_ID"], scheme
        entries = yaml.safe_load(Path(os.environ["ALLSOURCE_CONFIG"]).read_bytes())["nodes"]
        self._others = {entry["id"]: entry["host"] for entry in entries if entry["id"] != name}
        own = entries[0]  # all entries have the same directories
        suffixes = ["", *(f"-{number}" for number in range(2, own.get("processes", 1) + 1))]
        self._directories = {name + suffix: Path(own["data_dir"] + suffix) for suffix in suffixes}

    def unfilled(self) -> list[str]:
        """The ids of the nodes that have no complete data directory."""
        return [
            node
            for node, path in self._directories.items()
            if not (path / "FORMAT").exists() or (path / "RESTORING").exists()
        ]

    def has_data(self) -> bool:
        return len(self.unfilled()) < len(self._directories)

    def ask_peers(self) -> Peers:
        peers = Peers([], [], [])
        for name, host in self._others.items():
            if state := get(host, STATE_PORT):
                peers.states.append(State(*json.loads(state)))
            elif get(host, HTTP_PORT, self._scheme) is not None:
                peers.running.append(name)
            else:
                peers.silent.append(name)
        return peers


class StateHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps((State.load() or State())._replace(report="")).encode())

    def log_message(self, *_: object) -> None:
        pass


class StateServer(ThreadingHTTPServer):
    address_family = AF_INET6 if has_dualstack_ipv6() else AF_INET


def hold(pod: Pod) -> None:
    """Return when the node may start."""
    if State.load() is None and pod.has_data():
        return
    threading.Thread(target=StateServer(("", STATE_PORT), StateHandler).serve_forever, daemon=True).start()
    shown = None
    while True:
        peers, state = pod.ask_peers(), State.load()
        if state is None:
            if peers.running:
                print("the cluster is already restored, so this node starts on an empty volume")
                return
            text = "this volume is empty; waiting for its restore Job, or for another node to run"
        else:
            text = state.report or "restoring; the log of this pod's restore Job shows the progress"
        if text != shown:
            print(shown := text)
        are_filled = not peers.silent and all(peer.is_filled for peer in peers.states)
        if state and state.is_filled and (peers.running or are_filled):
            STATE_FILE.unlink()
            return
        time.sleep(1)


def fill(pod: Pod, source: str, *options: str) -> int:
    """Restore this volume, unless the cluster has run before. Returns the exit status."""
    state = State.load()
    while state is None or not (state.backup or state.is_filled):
        peers = pod.ask_peers()
        if state is None and (pod.has_data() or peers.running):
            print("the cluster is already restored; nothing was changed")
            return 0
        if not peers.silent:
            # A backup may complete between the starts of two Jobs, so the first one chooses for all.
            state = State(backup=max((peer.backup for peer in peers.states), default=""))
            break
        print(f"waiting for the pods {', '.join(peers.silent)}")
        time.sleep(2)
    if state.is_filled:
        return 0
    status, report = 0, ""
    if unfilled := pod.unfilled():
        try:
            state = state._replace(backup=state.backup or newest_backup(source), report="")
        except OSError as error:
            print(report := f"{source} cannot be read: {error}")
            state._replace(report=report).save()
            return 1
        state.save()
        if state.backup and not any(option.startswith(("--backup", "--until")) for option in options):
            options += (f"--backup={state.backup}",)
        status, report = run("allsource", "restore", source, *options, *(f"--id={one}" for one in unfilled))
    outcome = "the restore has failed" if status else "this volume is restored; waiting for the others"
    state._replace(is_filled=not status, report=report + outcome).save()
    return status


def newest_backup(source: str) -> str:
    """The id of the newest backup. Empty if `allsource restore` is going to refuse, and to say why."""
    # Not at the top: `hold` also runs in the images of later releases.
    from allsource.cli.backup.archive import Archive
    from allsource.storage.model.errors import InvalidRequest

    try:
        archive = Archive(source)
        return "" if archive.lost() else max(archive.ids(), default="")
    except InvalidRequest:
        return ""


def run(*command: str) -> tuple[int, str]:
    """The exit status and the output, which is also printed."""
    output = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        for line in process.stdout or ():
            print(line, end="")
            output += line
    return process.returncode, output


if __name__ == "__main__":
    part, scheme, *arguments = sys.argv[1:]
    sys.exit(fill(Pod(scheme), *arguments) if part == "fill" else hold(Pod(scheme)))
