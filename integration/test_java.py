"""The Java clients that openapi-generator makes from a node's OpenAPI document."""

import os
import re
import shutil
from pathlib import Path

import pytest

from allsource.testing.node import MemoryNode
from integration.harness import needs_curl
from tests.examples import fenced, page, replaced
from tests.support.server_fixtures import memory_node
from tests.support.toolchains import run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    needs_curl,
    pytest.mark.skipif(
        not (shutil.which("javac") and shutil.which("mvn")), reason="needs JDK 25 and Maven 3.10"
    ),
]

FILES = Path(__file__).with_name("java")
GUIDE = page("guides/java")
QUICK_START = {"JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"}
LARGE = 2**53 + 1


node = memory_node()


def here(text: str, node: MemoryNode) -> str:
    return replaced(text, {"localhost:8101": node.http.removeprefix("http://")})


def output_of(commands: str, programs: list[Path], node: MemoryNode, directory: Path) -> str:
    """Generate a client, compile it with the programs, and run the first of them."""
    run("sh", "-ec", here(commands, node), cwd=directory, **QUICK_START)
    client = directory / "client"
    run(
        "mvn", "-q", "-B", "dependency:build-classpath", "-Dmdep.outputFile=jars", cwd=client, **QUICK_START
    )
    path = os.pathsep.join(["classes", (client / "jars").read_text()])
    sources = [*(client / "src/main/java").rglob("*.java"), *programs]
    run("javac", "-parameters", "-cp", path, "-d", "classes", *sources, cwd=client, **QUICK_START)
    return run("java", "-cp", path, programs[0].stem, node.http, cwd=client, **QUICK_START)


def test_the_program_of_the_guide_appends_and_reads(node: MemoryNode, tmp_path: Path) -> None:
    (commands,), (program, _), (shown,) = (fenced(GUIDE, kind) for kind in ("sh", "java", "text"))
    (tmp_path / "Shop.java").write_text(here(program, node))
    assert output_of(commands, [tmp_path / "Shop.java"], node, tmp_path) == shown


@pytest.mark.parametrize("library", ["okhttp-gson", "native"])
def test_a_client_with_default_options_works(node: MemoryNode, tmp_path: Path, library: str) -> None:
    without_options = fenced(GUIDE, "sh")[0].partition("\\\n")[0]
    commands = replaced(without_options, {"library native": f"library {library}"})
    setup = FILES / library / "Library.java"
    remedies = re.findall(rf"^\| `{library}` \| .* \| `(.*)` \|$", GUIDE, re.MULTILINE)
    assert remedies
    assert [each for each in remedies if each not in setup.read_text()] == []
    programs = [FILES / "Calls.java", setup]
    if library == "okhttp-gson":
        programs.append(tmp_path / "UnsetFields.java")
        programs[-1].write_text(fenced(GUIDE, "java")[1])
    assert output_of(commands, programs, node, tmp_path).splitlines() == [
        f"1 true {{n={LARGE}}} [{2**63 - 1}] null",
        "2 true [0.10000000000000000001, <a=b>] null null",
        "3 true AP8= null base64",
        "4 true {none=null} null null",
        f"wrong_expected_version {LARGE} 4",
        f"timer {LARGE}",
        "found 1",
        f"fetched {{n={LARGE}}} true",
        "erased true",
        "all erased true",
        f"wrong_expected_version {LARGE} 4",
        "left 0",
    ]
