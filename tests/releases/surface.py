"""Lists what a build of allsource offers to programs, one item a line.

    python -m tests.releases.surface          records the new releases in tests/releases/surfaces/
    python surface.py COMMIT                  prints the items of the release that this Python imports
    python surface.py - < NAMES               the same for today's code and these Python names

The Python API, the command line and the settings are inspected. Routes, fields and metrics are observed at
a running cluster of two nodes. This file runs under every release, so it imports little of allsource.
"""

from __future__ import annotations

import ast
import contextlib
import importlib
import inspect
import io
import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SURFACES = Path(__file__).with_name("surfaces")

_BOTH = "client config.load config.schema storage.repository"
PUBLIC_MODULES = {
    "8472666": f"{_BOTH} cluster.registry cluster.router node.metrics node.queue storage.answers"
    " storage.errors storage.events storage.expected storage.partition storage.stream_repository"
    " storage.streams",
    "103af6a": f"{_BOTH} cluster.membership.registry cluster.membership.router eventsourcing"
    " node.observe.metrics node.requests.queue repository storage.embedded.stream_repository"
    " storage.model.answers storage.model.errors storage.model.events storage.model.expected"
    " storage.model.partition storage.model.streams telemetry testing typed",
}
PUBLIC_MODULES["ba217a2f"] = PUBLIC_MODULES["74fe1e89"] = PUBLIC_MODULES["103af6a"]
PUBLIC_MODULES["a15e9f0e"] = f"{PUBLIC_MODULES['ba217a2f']} django outbox testing.node worker"
PUBLIC_MODULES |= dict.fromkeys(
    ["f6e622ea", "dcec6c95", "95ad15bc", "1c08dd98", "4ab2e036", "e31815ed"], PUBLIC_MODULES["a15e9f0e"]
)

_EVENTS = [
    {"type": "T", "data": 1, "metadata": 1, "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c"},
    {"type": "T", "data": "AA==", "encoding": "base64", "metadata": "AA==", "metadata_encoding": "base64"},
]
REQUESTS = [
    ("/v1/streams/s/events", {"expected_version": "no_stream", "events": _EVENTS}),
    ("/v1/streams/s/events", {"expected_version": "no_stream", "events": _EVENTS[1:]}),
    ("/v1/streams/s/events", {"events": [{**_EVENTS[0], "data": 2}]}),
    ("/v1/streams/s/events", {"events": []}),
    ("/v1/append", {"streams": [{"stream": "{t}", "expected_version": "any", "events": _EVENTS[1:]}]}),
    ("/v1/checkpoints", {"name": "first"}),
    ("/v1/checkpoints", {"name": "first"}),
    *(
        (path, None)
        for path in (
            *("/v1/streams/s/events", "/v1/streams/s", "/v1/streams/missing", "/v1/partitions/0/events"),
            *("/v1/cluster", "/v1/checkpoints", "/health/live", "/health/ready", "/v1", "/v1/streams"),
            *("/v1/tags/t/events", "/v1/partitions/0/marks/m"),
        )
    ),
]
"""Path and body. A release that lacks a route records nothing for it."""

COMMANDS = ["status", "append c 1", "read s", "checkpoint second", "streams", "tail", "cluster status"]
"""Run with `--json`, to record the fields of their output."""


# -- Python


def public_names(commit: str) -> Iterator[str]:
    """What each public module exports: its `__all__`, or else what it defines."""
    blocks = getattr(importlib.import_module("allsource"), "_BUILDING_BLOCKS", ())
    yield from (f"allsource.{name}" for name in blocks)
    for short in PUBLIC_MODULES[commit].split():
        module = importlib.import_module(f"allsource.{short}")
        names = list(getattr(module, "__all__", ()))
        for node in [] if names else ast.parse(inspect.getsource(module)).body:
            targets = getattr(node, "targets", [getattr(node, "target", node)])
            names += [getattr(one, "id", None) or getattr(one, "name", "_") for one in targets]
        yield from (f"{module.__name__}.{name}" for name in names if not name.startswith("_"))


def python_items(path: str) -> Iterator[str]:
    module, _, name = path.rpartition(".")
    try:
        value = getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError):
        return
    yield f"name {path}"
    if inspect.isclass(value) and value.__module__.startswith("allsource."):
        yield from _class_items(path, value)
    elif inspect.isfunction(value):
        yield from _call_items(path, value)


def _class_items(path: str, cls: type) -> Iterator[str]:
    ours = [base for base in cls.__mro__ if base.__module__.startswith("allsource.")]
    if issubclass(cls, Exception):
        yield from (f"error {path} is {base.__name__}" for base in cls.__mro__[1:-3])
        yield f"error {path} has code {getattr(cls, 'code', None)}"
    if hasattr(cls, "__dataclass_fields__"):
        yield f"dataclass {path}"
    if not hasattr(cls, "__members__"):
        yield from _call_items(path, cls)
    names = {name for base in ours for name in (*vars(base), *vars(base).get("__annotations__", ()))}
    for name in sorted(names):
        if not name.startswith("_"):
            yield f"member {path}.{name}"
            if inspect.isfunction(member := getattr(cls, name, None)) or inspect.ismethod(member):
                yield from _call_items(f"{path}.{name}", member)


def _call_items(path: str, call: Any) -> Iterator[str]:
    try:
        parameters = [one for one in inspect.signature(call).parameters.values() if one.name != "self"]
    except ValueError:  # inherited from a built-in class
        return
    if inspect.iscoroutinefunction(call):
        yield f"async {path}"
    for name in getattr(call, "__kwdefaults__", None) or ():  # with those that a signature hides
        yield f"keyword {path}({name})"
    required = []
    for place, one in enumerate(parameters):
        if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD):
            yield f"positional {path}({place}: {one.name})"
        if one.kind in (one.KEYWORD_ONLY, one.POSITIONAL_OR_KEYWORD):
            yield f"keyword {path}({one.name})"
        if one.default is one.empty and one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL):
            required.append(one.name)
    if not any(one.kind is one.VAR_KEYWORD for one in parameters):
        yield f"requires {path}({' '.join(required)})"


def error_codes() -> Iterator[str]:
    from allsource.client import AllsourceError

    importlib.import_module("allsource.node.daemon")
    classes = [AllsourceError]
    for cls in classes:
        classes += cls.__subclasses__()
        yield f"code {cls.code}"


# -- the command line and the settings


def command_items(command: Any, path: str = "allsource") -> Iterator[str]:
    yield f"command {path}"
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    yield from (f"argument {path} #{place}" for place in range(len(arguments)))
    for one in command.params:
        for flag in () if one in arguments else (*one.opts, *one.secondary_opts):
            yield f"flag {path} {flag}"
            yield from (f"flag {path} {flag} {choice}" for choice in getattr(one.type, "choices", ()))
    if hasattr(command, "shorthand"):  # it parses the command lines of a group that name no subcommand
        yield from command_items(command.shorthand, path)
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from command_items(command.get_command(None, name), f"{path} {name}")


def setting_items() -> Iterator[str]:
    try:
        from allsource.config.fields import all_settings, fields_of
    except ImportError:
        from allsource.config.knobs import all_settings
        from allsource.config.knobs import knobs_of as fields_of
    from allsource.config.schema import NodeSettings

    nodes = [(f"nodes[].{key}", knob) for key, knob in fields_of(NodeSettings).items()]
    for key, knob in [*all_settings(), *nodes]:
        yield f"setting {key}"
        yield from (f"setting {key} {word}" for word in getattr(knob.kind, "words", ()))


# -- a running cluster


@contextlib.contextmanager
def running_cluster() -> Iterator[tuple[Path, str]]:
    """Two nodes with one partition: their file, and the URL of the partition's leader."""
    try:
        from allsource.node.cli.control.cluster import write_config
    except ImportError:
        from allsource.node.cli.cluster import write_config
    from allsource.config.load import load_settings

    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as undo:
        values = {"cluster_name": "surface", "secret": "the-surface-secret", "partitions": 1}
        config = write_config(Path(directory), ["n1", "n2"], **values, limits={"request_timeout": "60s"})
        urls = {node.id: f"http://127.0.0.1:{node.http_port}" for node in load_settings(config).nodes}
        for node_id in urls:
            command = [sys.executable, "-m", "allsource.node.cli", "node", str(config), "--id", node_id]
            node = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            undo.callback(node.wait)
            undo.callback(node.kill)
        deadline = time.monotonic() + 90
        while not (all(map(_is_ready, urls.values())) and _leader(urls["n1"]) == "n1"):
            assert time.monotonic() < deadline, "the nodes did not become ready"
            time.sleep(0.05)
        yield config, urls["n1"]


def _is_ready(url: str) -> bool:
    with contextlib.suppress(OSError):
        return ask(f"{url}/health/ready")[0] == 200
    return False


def _leader(url: str) -> str:
    return json.loads(ask(f"{url}/v1/cluster")[1])["partitions"][0]["owner"]


def ask(url: str, body: Any = None) -> tuple[int, str]:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=90
        ) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def fields(value: Any, path: str = "") -> Iterator[str]:
    """The path of every key in a JSON value. Node ids are data, not fields."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if key not in ("n1", "n2"):
                yield f"{path}.{key}"
                yield from fields(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner, f"{path}[]")


def http_items(url: str) -> Iterator[str]:
    no_route = json.loads(ask(f"{url}/no/such/route")[1])["error"]
    for path, body in REQUESTS:
        route = f"{'GET' if body is None else 'POST'} {path}"
        status, text = ask(url + path, body)
        answer = json.loads(text)
        if answer.get("error") == no_route and "missing" not in path:
            continue
        outcome = f"{route} {status} {answer.get('error', 'ok')}"
        yield f"route {outcome}"
        yield from (f"field {outcome} {field}" for field in fields(answer))
        if known := re.search(r"known here: ([\w, ]+)", ask(f"{url}{path}?unknown=1", body)[1]):
            yield from (f"parameter {route} {name}" for name in known[1].split(", "))
    status, text = ask(f"{url}/v1/openapi.json")
    if status == 200:
        yield from _openapi_items(json.loads(text))


def _openapi_items(document: dict[str, Any]) -> Iterator[str]:
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            yield from (f"route {route} {status}" for status in operation["responses"])
            yield from (f"parameter {route} {one['name']}" for one in operation.get("parameters", ()))
    for name, schema in document["components"]["schemas"].items():
        yield from (f"field schema {name} .{key}" for key in schema.get("properties", ()))


def metric_items(url: str) -> Iterator[str]:
    text = ask(f"{url}/metrics")[1]
    yield from (f"metric {found}" for found in re.findall(r"^# TYPE (allsource_\w+ \w+)", text, re.M))
    for name, labels in re.findall(r"^(allsource_\w+)\{(.*)\}", text, re.M):
        yield from (f"label {name} {label}" for label in re.findall(r'(\w+)="', labels))


def output_items(config: Path) -> Iterator[str]:
    from allsource.node.cli.app import cli, run

    for line in COMMANDS:
        words = line.split()
        if words[0] in cli.list_commands(None):
            with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO())) as output:
                assert run([*words, "--json", "--config", str(config)]) == 0, line
            output.seek(0)
            text, at = output.read(), 0
            while text[at:].strip():
                value, size = json.JSONDecoder().raw_decode(text[at:].lstrip())
                at = len(text) - len(text[at:].lstrip()) + size
                yield from (f"output allsource {line} {field}" for field in fields(value))


def items(names: list[str]) -> list[str]:
    from allsource.node.cli.app import cli

    found = {item for name in names for item in python_items(name)}
    found.update(error_codes(), command_items(cli), setting_items())
    with running_cluster() as (config, url):
        found.update(http_items(url), output_items(config), metric_items(url))
    return sorted(found)


def main(arguments: list[str]) -> None:
    if arguments:
        names = sys.stdin.read().split() if arguments[0] == "-" else list(public_names(arguments[0]))
        print(*items(names), sep="\n")
        return
    from tests.releases.builds import RELEASES, build_of

    SURFACES.mkdir(exist_ok=True)
    for commit in RELEASES:
        if not (path := SURFACES / f"{commit}.txt").exists():
            path.write_text(build_of(commit).run(__file__, commit))


if __name__ == "__main__":
    main(sys.argv[1:])
