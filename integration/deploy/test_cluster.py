"""A test reaches only a cluster that the contributor names, and there only a namespace that it creates.

The "clusters" here are HTTP servers on loopback that record their requests.
"""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from integration.deploy.cluster import VARIABLES, Cluster, RefusedError, Target, named_target

FILE, CONTEXT, IMAGE = VARIABLES
NAMESPACES = {"name": "namespaces", "kind": "Namespace", "namespaced": False, "verbs": ["get"]}
RESPONSES = {
    "/api": {"kind": "APIVersions", "versions": ["v1"]},
    "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": [NAMESPACES]},
    "/api/v1/namespaces/shop": {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}},
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = RESPONSES.get(self.path.partition("?")[0], {})
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        self.server.requests.append(self.requestline)


@pytest.fixture
def requests() -> dict[str, list[str]]:
    """What the server of each context has received."""
    return {"current": [], "named": []}


@pytest.fixture
def variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, requests: dict[str, list[str]]
) -> Iterator[dict[str, str]]:
    """They name one context of a file. Everything else in the environment leads to the other."""
    with ExitStack() as stack:
        urls = {}
        for name, received in requests.items():
            server = stack.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
            server.requests = received
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            stack.callback(server.shutdown)
            urls[name] = f"http://127.0.0.1:{server.server_port}"
        config = {
            "clusters": [{"name": name, "cluster": {"server": url}} for name, url in urls.items()],
            "contexts": [{"name": name, "context": {"cluster": name}} for name in (*urls, "serverless")],
            "current-context": "current",
        }
        file = tmp_path / ".kube/config"
        file.parent.mkdir()
        file.write_text(json.dumps(config))
        for name in VARIABLES:
            monkeypatch.delenv(name, raising=False)
        usual = {"HOME": tmp_path, "KUBECONFIG": file, "HELM_KUBEAPISERVER": urls["current"]}
        for name, value in usual.items():
            monkeypatch.setenv(name, str(value))
        yield {FILE: str(file), CONTEXT: "named", IMAGE: "localhost:5000/allsource:1"}


def test_the_current_context_names_no_cluster(variables: dict[str, str]) -> None:
    assert named_target(os.environ) is None
    assert named_target(variables) == Target(Path(variables[FILE]).resolve(), "named", variables[IMAGE])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, "") for name in VARIABLES),
        (FILE, "missing"),
        (FILE, os.devnull),
        (CONTEXT, "missing"),
        (CONTEXT, "serverless"),
        (IMAGE, "allsource"),
        (IMAGE, "localhost:5000/allsource"),
    ],
)
def test_an_incomplete_name_is_refused(variables: dict[str, str], name: str, value: str) -> None:
    with pytest.raises(RefusedError):
        named_target(variables | {name: value})


def test_commands_reach_only_the_named_cluster_and_leave_its_namespace_alone(
    variables: dict[str, str], requests: dict[str, list[str]], tmp_path: Path
) -> None:
    cluster = Cluster(named_target(variables), tmp_path / "home", {})
    cluster.shell("helm list || true")
    assert any("/namespaces/shop/secrets" in line for line in requests["named"])
    with pytest.raises(RefusedError), cluster.namespace():
        pytest.fail("the namespace exists")
    assert {line.split()[0] for line in requests["named"]} == {"GET"}
    assert requests["current"] == []
