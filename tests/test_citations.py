"""Everything that code and docs cite exists: rules and checkers by number, files and documents by name."""

import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
RULES = ROOT / "cluster" / "consensus" / "RULES.md"
STORAGE_RULES = ROOT / "storage" / "model" / "RULES.md"

_NUMBERS = r"(\d+(?:(?:, | and | or | to )\d+)*)"
_RULE = re.compile(rf"(?<![\w-])[Rr]ules? {_NUMBERS}")
_CHECKER = re.compile(rf"(?<![\w-])[Cc]heckers? {_NUMBERS}")
_DOCUMENT = re.compile(r"(?<![\w./-])((?:[\w.-]+/)*[A-Z][A-Z_]+\.md)\b")
_FILE = re.compile(
    r"(?<![\w./{-])((?:cli|sdk|cluster|config|docs|examples|integration|node|scripts|storage|tests)"
    r"/[\w./-]*\w\.(?:py|md|yaml|json|sql|txt))\b"
)


@cache
def texts() -> dict[Path, str]:
    """Every project file that may contain a citation."""
    names = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split("\0")
    kinds = (".py", ".md", ".sql", ".yaml", ".toml", ".txt")
    paths = [ROOT / name for name in names if name.endswith(kinds) and ".typing" not in name]
    with_made_up_names = Path(__file__), ROOT / "tests/test_changed.py"
    return {path: path.read_text() for path in paths if path.is_file() and path not in with_made_up_names}


def cited(pattern: re.Pattern[str]) -> Iterator[tuple[str, str]]:
    """`(where, what)` of each citation."""
    for path, text in texts().items():
        for match in pattern.finditer(text):
            line = text.count("\n", 0, match.start()) + 1
            yield f"{path.relative_to(ROOT)}:{line}", match.group(1)


def numbers(text: str) -> set[int]:
    return {int(number) for number in re.findall(r"\d+", text)}


def rules(page: Path) -> list[tuple[int, str]]:
    """The number and the text of each rule."""
    found = re.findall(r"^- \*\*Rule (\d+)\.\*\*(.*(?:\n  .*)*)", page.read_text(), re.MULTILINE)
    return [(int(number), text) for number, text in found]


@pytest.mark.completeness
def test_every_rule_has_its_own_number() -> None:
    replication, storage = ([number for number, _ in rules(page)] for page in (RULES, STORAGE_RULES))
    assert sorted(replication) == list(range(1, max(replication) + 1))
    assert storage == list(range(101, max(storage) + 1))


@pytest.mark.completeness
def test_every_storage_rule_has_a_reason_and_names_tests_that_exist() -> None:
    sources = (text for path, text in texts().items() if path.is_relative_to(ROOT / "tests"))
    defined = {name for text in sources for name in re.findall(r"def (test_\w+)\(", text)}
    for number, text in rules(STORAGE_RULES):
        named = set(re.findall(r"`(test_\w+)`", text))
        assert "*Why:*" in text, f"rule {number} has no reason"
        assert named, f"rule {number} names no test"
        assert named <= defined, f"rule {number} names the missing {named - defined}"


def test_every_rule_that_is_cited_exists() -> None:
    known = {number for number, _ in rules(RULES) + rules(STORAGE_RULES)}
    wrong = [f"{where}: rule {what}" for where, what in cited(_RULE) if not numbers(what) <= known]
    assert not wrong, "\n".join(["", *wrong])
    assert sum(1 for _ in cited(_RULE)) > 50, "the pattern finds nothing any more"


def test_no_rule_of_another_paper_is_cited() -> None:
    """The two `RULES.md` are the only lists of rules in the repository."""
    foreign = re.compile(r"\b([A-Z]{2,}) [Rr]ules? \d")
    wrong = [f"{where}: {what} rule" for where, what in cited(foreign)]
    assert not wrong, "\n".join(["", *wrong])


def test_every_checker_that_is_cited_exists() -> None:
    listed = RULES.read_text().split("## Checkers")[1]
    known = {int(number) for number in re.findall(r"^(\d+)\. ", listed, re.MULTILINE)}
    assert known == set(range(1, max(known) + 1))
    wrong = [f"{where}: checker {what}" for where, what in cited(_CHECKER) if not numbers(what) <= known]
    assert not wrong, "\n".join(["", *wrong])


def test_every_document_and_file_that_is_mentioned_exists() -> None:
    """A document name may match anywhere in the repository. A path is relative to the root or to the citing
    file."""
    names = {path.name for path in texts()}
    wrong = []
    for where, what in [*cited(_DOCUMENT), *cited(_FILE)]:
        source = ROOT / where.partition(":")[0]
        if f" > {what}" in texts()[source]:  # a command on that page creates it
            continue
        beside = source.parent / what
        there = (ROOT / what).exists() or beside.exists() or ("/" not in what and what in names)
        if not there:
            wrong.append(f"{where}: {what}")
    assert not wrong, "\n".join(["", *sorted(set(wrong))])
