"""The installed package of the TypeScript client in other runtimes, in a bundle, and as CommonJS."""

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from allsource.testing.node import MemoryNode
from integration.harness import DEADLINE_S, PATIENCE_S
from tests.support.toolchains import node, run
from tests.support.typescript import CLIENT, new_project, runtime

pytestmark = pytest.mark.tooling

EXPECTED = {
    "versions": [1, 2, 3],
    "conflict": "WrongExpectedVersionError",
    "isExact": True,
    "hasEnded": True,
    "handled": [1, 2],
    "deleted": "NotFoundError",
}
WORKERD = """
using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "main", worker = (
      modules = [(name = "bundle.js", esModule = embed "bundle.js")],
      compatibilityDate = "2026-01-01",
      globalOutbound = "loopback")),
    (name = "loopback", network = (allow = ["127.0.0.1/32"]))],
  sockets = [(name = "http", http = (), service = "main")]);
"""


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = new_project(tmp_path_factory)
    shutil.copy(Path(__file__).with_name("typescript") / "scenario.js", project)
    return project


@pytest.fixture
def call() -> Iterator[str]:
    """The call of the scenario. Its first address is bound, and refuses connections."""
    with socket.socket() as down, MemoryNode(partitions=2) as store:
        down.bind(("127.0.0.1", 0))
        urls = [f"http://127.0.0.1:{down.getsockname()[1]}", store.http]
        yield f"await scenario({json.dumps(urls)}, {1000 * PATIENCE_S})"


def write_main(project: Path, statement: str) -> None:
    (project / "main.js").write_text(f'import {{ scenario }} from "./scenario.js";\n{statement}\n')


@pytest.mark.parametrize(
    "command", [("deno", "run", "--allow-net=127.0.0.1"), ("bun", "--no-install")], ids=["deno", "bun"]
)
def test_the_client_fails_over_in_another_runtime(
    project: Path, call: str, command: tuple[str, ...], tmp_path_factory: pytest.TempPathFactory
) -> None:
    write_main(project, f"console.log(JSON.stringify({call}));")
    quiet = {"DENO_NO_UPDATE_CHECK": "1", "DO_NOT_TRACK": "1", "BUN_RUNTIME_TRANSPILER_CACHE_PATH": "0"}
    program = runtime(command[0], tmp_path_factory)
    printed = run(program, *command[1:], "main.js", cwd=project, DENO_DIR=str(project / "deno"), **quiet)
    assert json.loads(printed) == EXPECTED


def test_a_minified_bundle_works_in_a_cloudflare_worker(
    project: Path, call: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    write_main(project, f"export default {{ fetch: async () => Response.json({call}) }};")
    bundle = ("--bundle", "--minify", "--format=esm", "--outfile=bundle.js")
    run(runtime("esbuild", tmp_path_factory), "main.js", *bundle, cwd=project)
    (project / "config.capnp").write_text(WORKERD)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, descriptor = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        command = (runtime("workerd", tmp_path_factory), "serve", f"--socket-fd=http={descriptor}")
        server = subprocess.Popen([*command, "config.capnp"], cwd=project, pass_fds=[descriptor])
    try:
        with build_opener(ProxyHandler({})).open(url, timeout=DEADLINE_S) as response:
            assert json.load(response) == EXPECTED
    finally:
        server.kill()
        server.wait()


@pytest.mark.parametrize("module", ["commonjs", "node16"])
def test_a_commonjs_project_has_types_and_runs(project: Path, module: str) -> None:
    (project / "package.json").write_text('{"private": true}\n')
    (project / "main.ts").write_text(
        """
        import { Client, InvalidRequestError } from "allsource";
        import { nodeFetch } from "allsource/node";
        import { startTestNode } from "allsource/testing";
        try {
          // @ts-expect-error: it needs urls
          new Client({ fetch: nodeFetch() });
        } catch (error) {
          console.log(error instanceof InvalidRequestError, typeof startTestNode);
        }
        """
    )
    types = ("--types", "node", "--typeRoots", CLIENT / "node_modules/@types", "--skipLibCheck")
    options = ("--strict", "--module", module, "--target", "es2022", *types)
    run(node(), CLIENT / "node_modules/typescript/bin/tsc", *options, "main.ts", cwd=project)
    assert run(node(), "main.js", cwd=project) == "true function\n"
    cjs = "require('./node_modules/allsource/dist/cjs/index.js')"  # for a loader without require(esm)
    assert run(node(), "-p", f"typeof {cjs}.Client", cwd=project) == "function\n"
