"""A Go client that oapi-codegen generates from a node's OpenAPI document, by the commands of the manual.

`go/go.mod` and `go/go.sum` pin the modules. The page's `go get` commands must leave them unchanged.
"""

import fcntl
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from allsource.testing.node import MemoryNode
from integration.harness import needs_curl
from tests.examples import fenced, page, replaced
from tests.support.server_fixtures import memory_node
from tests.support.toolchains import go, run

pytestmark = [pytest.mark.tooling, needs_curl]

FILES = Path(__file__).with_name("go")
GUIDE = page("guides/go")
FAST_BUILD = {"GOFLAGS": (FILES / "goflags").read_text().strip(), "GOGC": "400"}
"""A first run compiles the standard library and the generator, which is faster without optimization.
`-trimpath` lets tests in different directories share the build cache, which `.ci/run` fills."""


node = memory_node()


def here(text: str, node: MemoryNode) -> str:
    return replaced(text, {"localhost:8101": node.http.removeprefix("http://")})


@pytest.fixture(autouse=True)
def _one_at_a_time() -> Iterator[None]:
    """Two workers would both fill the empty build cache, which takes over a minute of CPU time."""
    with (FILES / "go.mod").open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.fixture
def module(node: MemoryNode, tmp_path: Path) -> Path:
    """A Go module with the generated client."""
    go()
    pins = [Path(shutil.copy(FILES / name, tmp_path)) for name in ("go.mod", "go.sum")]
    (commands,) = fenced(GUIDE, "sh")
    run("sh", "-ec", here(commands, node), cwd=tmp_path, **FAST_BUILD)
    assert [pin.read_text() for pin in pins] == [(FILES / pin.name).read_text() for pin in pins]
    return tmp_path


def output_of(program: str, module: Path, *arguments: str) -> str:
    (module / "main.go").write_text(program)
    return run(go(), "run", ".", *arguments, cwd=module, **FAST_BUILD)


def test_the_program_of_the_guide_appends_and_reads(node: MemoryNode, module: Path) -> None:
    (program,), (shown,) = fenced(GUIDE, "go"), fenced(GUIDE, "text")
    assert output_of(here(program, node), module) == shown


def test_responses_fit_their_types_and_keep_large_numbers(node: MemoryNode, module: Path) -> None:
    large = 2**64 + 1
    assert output_of((FILES / "responses.go").read_text(), module, node.http).splitlines() == [
        f"{{eu}}/50% ä? {large} {large}",
        f"later {large}",
        "found 1",
        f"fetched {large}",
        "acknowledged true",
    ]
