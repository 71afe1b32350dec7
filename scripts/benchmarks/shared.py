"""The setup that the benchmarks share: their command line, temporary clusters, and child processes."""

import argparse
import asyncio
import inspect
import json
import math
import os
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import PARENT_VARIABLE, die_with_parent
from allsource.cli.control.scratch import Scratch
from allsource.cli.loop import run_loop
from allsource.cli.web import trust_of
from allsource.client import Client
from allsource.cluster.protocol.user_proof import AccessToken

ROOT = Path(__file__).resolve().parents[2]
ONE_NODE = ROOT / "config" / "one-node.yaml"
THREE_NODES = ROOT / "config" / "three-nodes.yaml"

Main = Callable[..., Coroutine[Any, Any, int | None]]


def command_line(main: Main, arguments: Sequence[str] | None = None, prog: str | None = None) -> int:
    """Run `main` with an option for each parameter and arguments for `*name`, and return the exit status.

    The default gives the type. A tuple takes several values, and a tuple of strings lists the choices. A
    number must be positive, unless its default is 0. The help is the docstring of the function's module.
    """
    about = sys.modules[main.__module__].__doc__
    parser = argparse.ArgumentParser(prog, description=about, formatter_class=argparse.RawTextHelpFormatter)
    for name, parameter in inspect.signature(main).parameters.items():
        if parameter.kind is parameter.VAR_POSITIONAL:
            parser.add_argument("*", nargs="*", metavar=name.upper())
        else:
            parser.add_argument(f"--{name.replace('_', '-')}", **_option(parameter.default))
    options = vars(parser.parse_intermixed_args(arguments))
    try:
        return run_loop(main(*options.pop("*", ()), **options)) or 0
    except KeyboardInterrupt:
        return 130


def _option(default: Any) -> dict[str, Any]:
    if default is False:
        return {"action": "store_true"}
    option = {"default": default, "help": "default: %(default)s" if default else None}
    if isinstance(default, tuple):
        default, option["nargs"] = default[0], "+"
        if isinstance(default, str):
            return {**option, "choices": option["default"]}

    def number(text: str) -> float:
        value = type(default)(text)
        if not (0 < value < math.inf or value == default):
            raise argparse.ArgumentTypeError(f"{text} is not a positive number")
        return value

    return {**option, "type": number if isinstance(default, int | float) else type(default)}


def client_of(cluster: ClusterProcess, secret: str = "") -> Client:
    """A client with a timeout that outlasts any overload. `secret` replaces the client secret."""
    settings = cluster.settings
    return Client(
        cluster.addresses, secret=secret or settings.client_secret, tls=trust_of(settings), timeout_s=60
    )


@asynccontextmanager
async def running(config: Path, secret: str = "") -> AsyncIterator[tuple[ClusterProcess, Client]]:
    """The nodes of a config file, and a client of them."""
    async with ClusterProcess(config) as cluster:
        await cluster.start_all()
        async with client_of(cluster, secret) as client:
            yield cluster, client


@asynccontextmanager
async def temporary(
    source: Path, backend: str | None = None
) -> AsyncIterator[tuple[ClusterProcess, Client]]:
    """A new cluster like that of `source`, on free ports, and a client of it."""
    with Scratch(source, "bench", backend=backend) as scratch:
        async with running(scratch.config) as started:
            yield started


def configure(config: Path, **settings: Any) -> None:
    """Replace top-level settings in a config file."""
    config.write_text(yaml.safe_dump({**yaml.safe_load(config.read_text()), **settings}, sort_keys=False))


def add_users(config: Path, *names: str) -> list[str]:
    """Add users that may read and append everything, and return their access tokens."""
    tokens = {name: AccessToken(name, os.urandom(32)) for name in names}
    users = [
        {"name": name, "tokens": [f"sha256:{token.digest}"], "grants": [{"roles": ["read", "append"]}]}
        for name, token in tokens.items()
    ]
    path = config.with_name("users.yaml")
    path.touch(mode=0o600)
    path.write_text(yaml.safe_dump(users))
    configure(config, auth={"users_file": str(path)})
    return [token.text for token in tokens.values()]


def resident_bytes(cluster: ClusterProcess) -> list[int]:
    """The resident memory of each node (Linux)."""
    pages = [Path(f"/proc/{node.pid}/statm").read_text().split()[1] for node in cluster.nodes.values()]
    return [int(count) * os.sysconf("SC_PAGE_SIZE") for count in pages]


@asynccontextmanager
async def child(function: Callable[..., Any], *arguments: Any) -> AsyncIterator[Callable[[], Any]]:
    """Run an async function in another process, and enter once it has called `until_stopped`.

    The context's value is an async function that stops it and returns its result. The arguments and the
    result must be JSON values.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", "from scripts.benchmarks.shared import serve_parent; serve_parent()"),
        cwd=ROOT,
        env={**os.environ, PARENT_VARIABLE: str(os.getpid())},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,  # Ctrl-C reaches only the parent
    )
    assert process.stdin is not None
    assert process.stdout is not None

    async def stop() -> Any:
        process.stdin.close()
        return json.loads(await process.stdout.read() or "null")

    try:
        process.stdin.write(f"{json.dumps([function.__module__, function.__name__, arguments])}\n".encode())
        if not await process.stdout.readline():
            raise RuntimeError(f"the process of {function.__name__} has failed: see above")
        yield stop
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def until_stopped() -> asyncio.Task[str]:
    """In a `child`: report that it is ready. The task ends when the parent stops the child."""
    print(flush=True)
    return asyncio.create_task(asyncio.to_thread(sys.stdin.read))


def serve_parent() -> None:
    """The main function of a `child`."""
    die_with_parent()
    module, name, arguments = json.loads(sys.stdin.readline())

    async def call() -> None:
        print(json.dumps(await getattr(import_module(module), name)(*arguments)), flush=True)
        os._exit(0)  # thousands of calls may be in flight, and nothing waits for them

    run_loop(call())
