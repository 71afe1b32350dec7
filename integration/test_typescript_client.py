"""The TypeScript client's own checks and tests, its generated types, and its package."""

import asyncio
import json
import re
import shutil
from pathlib import Path

import pytest

from allsource.config.version import VERSION
from integration.harness import Clusters, enable_tls, shell
from scripts.generators.typescript_types import TYPES, served_document, types
from tests.examples import fenced, page, replaced
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import SERVE, SERVE_SLOW, Servers
from tests.support.toolchains import node, run
from tests.support.typescript import CLIENT, new_project, run_npm

pytestmark = pytest.mark.tooling

TSC = CLIENT / "node_modules/typescript/bin/tsc"


*GUIDE, GUIDE_TLS = fenced(page("guides/typescript"), "ts")


def compile_program(project: Path, name: str, program: str, *options: str) -> None:
    """Check a program strictly against the installed package, and write it as `name`.js."""
    (project / f"{name}.ts").write_text(program)
    strict = ("--strict", "--module", "nodenext", "--target", "es2022", "--skipDefaultLibCheck")
    run(node(), TSC, *strict, *options, f"{name}.ts", cwd=project)


def with_urls(program: str, first: str, urls: list[str]) -> str:
    """The program with these addresses in place of three consecutive ones."""
    return replaced(program, {f"{first[:-1]}{number}": url for number, url in enumerate(urls, 1)})


def passed(report: str) -> int:
    """The number of tests that passed, from the report of Node's test runner."""
    (count,) = re.findall(r" pass (\d+)$", report, re.MULTILINE)
    return int(count)


def test_the_linter_the_compiler_and_the_unit_tests_pass() -> None:
    run_npm("run", "lint")
    assert passed(run_npm("test")) > 40


@pytest.mark.parametrize("servers", ["node", SERVE], indirect=True)
def test_the_live_tests_pass(servers: Servers) -> None:
    with servers.in_thread(partitions=32 if servers.are_nodes else 4) as store:
        assert passed(run_npm("run", "test:live", ALLSOURCE_URLS=store.http)) > 10


def test_the_generated_types_are_current() -> None:
    run_npm("--version")  # installs the generator
    assert TYPES.read_text() == types(served_document(), node()), "run `npm run generate` in the client"


@pytest.mark.slow  # it tests the check of the types, which the test of the compiler runs
def test_a_changed_api_breaks_the_compilation(tmp_path: Path) -> None:
    run_npm("--version")
    shutil.copytree(CLIENT / "src", tmp_path / "src")
    (tmp_path / "node_modules").symlink_to(CLIENT / "node_modules")
    for name in ("package.json", "tsconfig.json"):
        shutil.copy(CLIENT / name, tmp_path)
    renamed = ("/v1/log", "cancel_timers", "as_of", "first_position", "tag_number", "forever")
    text = TYPES.read_text()
    for name in renamed:
        text = re.sub(rf"{name}\b", f"{name}_2", text)
    (tmp_path / "src/api.ts").write_text(text)
    errors = run("sh", "-c", '! "$@"', "sh", node(), TSC, "--noEmit", cwd=tmp_path)
    assert [name for name in renamed if not re.search(rf"{name}['\"]", errors)] == []


def test_the_package_has_its_licence_and_no_dependency(tmp_path_factory: pytest.TempPathFactory) -> None:
    modules = new_project(tmp_path_factory) / "node_modules"
    assert [path.name for path in modules.glob("[!.]*")] == ["allsource"]
    package = modules / "allsource"
    assert {path.name for path in package.iterdir()} == {
        "LICENSE",
        "README.md",
        "dist",
        "package.json",
        "src",
    }
    assert (package / "LICENSE").read_text() == (CLIENT.parents[1] / "LICENSE").read_text()
    assert json.loads((package / "package.json").read_text())["version"] == VERSION
    uses_node = [path.name for path in (package / "dist").glob("*.js") if '"node:' in path.read_text()]
    assert uses_node == ["node.js"], "everything else must load in a browser"
    for locked in (CLIENT, Path(__file__).with_name("runtimes")):
        packages = json.loads((locked / "package-lock.json").read_text())["packages"].values()
        assert all(one.get("link") for one in packages if "resolved" in one), "it would pin a registry"


@pytest.mark.parametrize("servers", ["node", SERVE_SLOW], indirect=True)
def test_the_guide_and_the_readme_run(servers: Servers, tmp_path_factory: pytest.TempPathFactory) -> None:
    """They are compiled without the types of Node.js, as for a browser."""
    project = new_project(tmp_path_factory)
    (readme,) = fenced((CLIENT / "README.md").read_text(), "ts")
    with servers.in_thread() as store:
        compile_program(
            project, "guide", with_urls("".join(GUIDE), "http://localhost:8101", [store.http] * 3)
        )
        printed = run(node(), "guide.js", cwd=project).splitlines()
    promised = re.findall(r"console\.log\(.*\); // (.+)", "".join(GUIDE))
    assert printed == [*promised, "receipt for OrderPaid"]
    with servers.in_thread() as store:
        (project / "readme.js").write_text(with_urls(readme, "http://localhost:8101", [store.http] * 3))
        assert run(node(), "readme.js", cwd=project) == "1 OrderPlaced { total: 42 }\n"


async def test_the_client_works_with_tls_users_and_a_node_that_hangs(
    clusters: Clusters, tmp_path_factory: pytest.TempPathFactory
) -> None:
    project = new_project(tmp_path_factory)
    config = await enable_tls(clusters.config(3, auth={"users_file": "users.yaml"}))
    grants = [grant("append", "read", streams="order-*"), grant("consume", groups="receipts")]
    write_users(config.parent / "users.yaml", listed("orders", grants) | {"certificate": True})
    await shell(f"allsource certs client {config} orders --out orders", project)
    authority = shutil.copy(next(config.parent.rglob("nodes-ca.pem")), project)
    cluster = await clusters.adopt(config)
    await cluster.start_all()
    urls = [cluster.url(node_id) for node_id in cluster.ids]

    node_only = ("--lib", "es2022", "--types", "node", "--typeRoots", str(CLIENT / "node_modules/@types"))
    compile_program(project, "tls", with_urls(GUIDE_TLS, "https://localhost:8301", urls), *node_only)
    run(node(), "tls.js", cwd=project)

    run_npm("exec", "tsc")
    report = await asyncio.to_thread(
        run,
        node(),
        "--test-reporter=spec",
        CLIENT / "build/test/cluster/secure.test.js",
        ALLSOURCE_URLS=",".join(urls),
        ALLSOURCE_PIDS=",".join(str(cluster.nodes[node_id].pid) for node_id in cluster.ids),
        ALLSOURCE_TOKEN=token_of("orders").text,
        NODE_EXTRA_CA_CERTS=str(authority),
    )
    assert passed(report) == 3
