"""All Markdown pages: links and source paths resolve, imports are public, and every page can be found."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import click
import pytest
import yaml

from allsource.cli.app import cli
from scripts.generators import cli_reference
from tests.examples import DOCS, README, fenced, page
from tests.releases.builds import RELEASES

ROOT = README.parent
MANUAL = sorted(DOCS.rglob("*.md"))


def tracked(*patterns: str) -> list[Path]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *patterns]
    names = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return [ROOT / name for name in names.splitlines() if (ROOT / name).is_file()]


def prose(path: Path) -> str:
    """A page without its code blocks."""
    return re.sub(r"^```.*?^```$", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)


def links(path: Path) -> list[str]:
    return [target for target in re.findall(r"\]\(([^)\s]+)\)", prose(path)) if "://" not in target]


def anchors(path: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(path: Path) -> Iterator[str]:
    for link in links(path):
        name, _, anchor = link.partition("#")
        target = path.parent / name if name else path
        if not target.exists() or (anchor and anchor not in anchors(target)):
            yield link


def test_a_missing_file_and_a_missing_anchor_are_found(tmp_path: Path) -> None:
    (tmp_path / "other.md").write_text("# `GET /v1/x`\n\n```sh\n# comment\n```\n")
    path = tmp_path / "page.md"
    path.write_text(
        "# My page\n[a](other.md#get-v1x) [b](#my-page) [c](gone.md) [d](other.md#comment) [e](#gone)\n"
    )
    assert list(broken_links(path)) == ["gone.md", "other.md#comment", "#gone"]


def test_every_link_and_anchor_resolves() -> None:
    pages = tracked("*.md")
    assert set(MANUAL) < set(pages)
    assert [f"{path.relative_to(ROOT)}: {link}" for path in pages for link in broken_links(path)] == []


@pytest.mark.completeness
def test_the_index_and_the_site_list_every_page() -> None:
    pages = {path.relative_to(DOCS).as_posix() for path in MANUAL} - {"README.md"}
    assert {link for link in links(DOCS / "README.md") if not link.startswith("../")} == pages
    _, *parts = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    listed = {name for part in parts for items in part.values() for one in items for name in one.values()}
    assert {name for name in listed if not name.startswith("source/")} == pages


def test_the_operators_path_stays_within_its_budget() -> None:
    section = page("README").partition("\n## Run a cluster\n")[2].partition("\n## ")[0]
    names = re.findall(r"\]\(([\w/-]+)\.md\)", section)
    assert 0 < len(names) <= 10
    assert sum(len(page(name).split()) for name in names) <= 14_000


def test_a_blank_line_ends_each_compound_statement_of_a_snippet() -> None:
    """Otherwise pasting it is a syntax error at Python's basic prompt."""
    joined = [
        f"{path.name}: {ast.unparse(second)}"
        for path in DOCS.glob("guides/*.md")
        for code in fenced(path.read_text(), "python")
        if not re.match(r"# \S+\.py|\s", code)  # a file, or a part of one
        for first, second in pairwise(ast.parse(code).body)
        if hasattr(first, "body") and first.end_lineno == second.lineno - 1
        if not isinstance(second, ast.Return)
    ]
    assert not joined


@pytest.mark.tooling
def test_the_site_builds_without_warnings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    assert "idempotent" in (tmp_path / "guides" / "appending.html").read_text()


def test_the_source_paths_that_pages_name_exist() -> None:
    folders = "|".join({path.relative_to(ROOT).parts[0] for path in tracked("*/*.py")})
    named = {
        name
        for path in (*MANUAL, ROOT / "ARCHITECTURE.md", ROOT / "CONTRIBUTING.md")
        for name in re.findall(rf"`((?:{folders})/[\w/]*(?:\.py|/))`", prose(path))
    }
    assert "storage/model/appends/decision.py" in named
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_the_pages_that_source_files_name_exist() -> None:
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in tracked("*.py", "*.yaml", "*.md")
        for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text())
        if not (ROOT / name).exists()
    ]
    assert missing == []


def test_pages_cite_only_the_commits_of_releases() -> None:
    """Any other commit can be rebased, and is then missing from the repository."""
    commit = re.compile(r"(?<![\w-])(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{8}(?![\w-])")
    cited = {
        found
        for path in (*ROOT.glob("*.md"), *MANUAL)
        for found in commit.findall(re.sub("`.*?`", "", prose(path)))
    }
    assert cited
    assert cited <= set(RELEASES)


def example_programs() -> list[str]:
    blocks = [block for path in (README, *MANUAL) for block in fenced(path.read_text(), "python")]
    return blocks + [path.read_text() for path in (ROOT / "examples").rglob("*.py")]


def test_examples_import_only_the_documented_modules() -> None:
    table = page("reference/python").partition("| import from |")[2].partition("\n\n")[0]
    public = set(re.findall(r"`(allsource[\w.]*)`", table))
    imported = {
        node.module
        for program in example_programs()
        for node in ast.walk(ast.parse(program))
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("allsource")
    }
    assert "allsource" in imported
    assert imported <= public


def test_no_example_lets_a_failing_handler_stop_its_worker() -> None:
    """`poison` is `"stop"` unless a call of `consumer` says otherwise."""
    calls = [
        node
        for program in example_programs()
        for node in ast.walk(ast.parse(program))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(".consumer")
    ]
    assert len(calls) > 10
    assert [text for text in map(ast.unparse, calls) if not re.search("poison='(wait|park)'", text)] == []


def test_examples_use_no_synonym() -> None:
    synonyms = re.findall(r"^\| `(.+?)`", page("reference/python").partition("\n## Synonyms\n")[2], re.M)
    assert "get_mark" in synonyms
    programs = "".join(example_programs())
    assert [name for name in synonyms if re.search(rf"\b{name}\(", programs)] == []


def test_the_commands_that_pages_name_exist() -> None:
    named = {
        name for path in (README, *MANUAL) for name in re.findall(r"`allsource ([a-z][a-z-]*)", prose(path))
    }
    commands = set(cli.list_commands(click.Context(cli)))
    assert named - commands == {"admin"}  # from the HMAC label `allsource admin key`
    assert len(named) > 7


@pytest.mark.process
@pytest.mark.completeness
def test_the_command_line_reference_is_current() -> None:
    """A new process builds it, because click caches a command's help option when a test first calls it."""
    program = f"import {cli_reference.__name__} as cli; print(cli.PAGE.read_text() == cli.reference())"
    root = cli_reference.PAGE.parents[2]
    is_current = subprocess.check_output([sys.executable, "-c", program], cwd=root, text=True) == "True\n"
    assert is_current, "run: .venv/bin/python scripts/generators/cli_reference.py"


@pytest.mark.parametrize(
    ("term", "name"),
    [
        ("idempotent", "guides/appending"),
        ("optimistic concurrency", "guides/appending"),
        ("backpressure", "guides/appending"),
        ("pagination", "guides/reading"),
        ("dead letter", "guides/consumer-groups"),
        ("saga", "guides/sagas"),
        ("process manager", "guides/sagas"),
        ("quorum", "concepts"),
        ("leader", "concepts"),
        ("rate limit", "operating/users"),
        ("authentication", "operating/users"),
        ("graceful shutdown", "operating/deploy"),
    ],
)
def test_a_standard_term_leads_from_the_index_to_its_page(term: str, name: str) -> None:
    (row,) = (line for line in page("README").splitlines() if f"({name}.md)" in line)
    assert term in row.lower()
    assert term in page(name).lower()
