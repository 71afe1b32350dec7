"""No code serves a release before the previous one. Only converters and decoders know what those stored.

A branch for an old release shows in one of three ways: its text names the release, it catches
`UpgradeRequired` to try something else, or it compares versions.
"""

import ast
import re

import pytest

from allsource.config.version import PREVIOUS_RELEASE
from scripts.import_graph import TOP_FOLDERS
from tests.releases.builds import PREVIOUS, RELEASES, ROOT

FOLDERS = (*TOP_FOLDERS, "clients/typescript/src", "deploy")
SUFFIXES = {".py", ".c", ".h", ".sql", ".js", ".ts", ".tpl", ".yaml", ".service"}
CONVERTERS = "storage/migration/"
DECODERS = {
    "cli/transfer/export_format/lines.py": "exports as JSON lines",
    "cli/transfer/export_format/parquet.py": "exports as Parquet files",
    "cli/transfer/stream_state/old_copies.py": "the ids of imported timers",
}
"""The files that may name an old release, each with the stored data that it reads. It may only shrink."""
COMPARING = {
    "cli/transfer/importer/following_groups.py": "keeps the denial if the previous release hides groups",
    "cluster/protocol/codec.py": "rejects a request of a later release",
    "config/version.py": "says which releases are refused",
    "sdk/client/calls.py": "repeats the same request, whose earlier attempt may have been stored",
    "sdk/typed/commands.py": "lets a command without effect succeed on a node of the previous release",
}
"""The files with one line that `branches_in` finds, each with what that line does."""
COMPARING_TWICE = {
    "cli/deletion/scope.py": "finds that the previous release cannot limit a receipt, and covers the store",
}

_OLD = rf"0\.({'|'.join(map(str, range(1, PREVIOUS_RELEASE[1])))})(\.\d+)?(?!\.?\d)"
_NOT_A_QUANTITY = r"(?!( (to|and|or) [\d.]+)?\s*(%|([mun]?s|seconds?|[KMG]i?B|cores?|times)\b))"
_NAMES_A_RELEASE = re.compile(
    "|".join(
        (
            rf"\b(releases?|versions?|allsource|of|runs?|running|before|since|until|than)\s+{_OLD}{_NOT_A_QUANTITY}",
            rf"(?<![\d.]){_OLD}\s+(or|and)\s+(older|earlier|later|newer)",
            rf"(?<![\d.]){_OLD}\s+(wrote|stored|made|cannot|did|does|sends?|rejects?|ignores?)\b",
            r"\b(older|earlier|early|released)\s+(releases?|nodes?|peers?|clients?|librar(y|ies))\b",
            r"\b(old|first) releases\b|\bdeprecat",
            rf'([<>]=?|[=!]=|startswith\()\s*"{_OLD}"',
            *(commit[:7] for commit in RELEASES if commit != PREVIOUS),
        )
    ),
    re.IGNORECASE,
)


def sources():
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*")):
            name = path.relative_to(ROOT).as_posix()
            if path.suffix in SUFFIXES and not name.startswith((CONVERTERS, "node/compiled/built/")):
                yield name, path.read_text()


def mentions_in(text):
    """The phrases that name an old release, also across the lines of a comment or a string."""
    return [found[0] for found in _NAMES_A_RELEASE.finditer(re.sub(r'"?\n\s*(#|--|//|\*|f?")?', " ", text))]


def branches_in(text):
    """The lines that handle `UpgradeRequired`, or compare a version with the previous release."""
    for node in ast.walk(ast.parse(text)):
        match node:
            case (
                ast.ExceptHandler(type=ast.expr() as tested)
                | ast.MatchClass(cls=tested)
                | (ast.Call(func=ast.Name("suppress" | "isinstance")) as tested)
                | (ast.Compare() as tested)
            ) if {"UpgradeRequired", "PREVIOUS_RELEASE"} & set(re.findall(r"\w+", ast.unparse(tested))):
                yield node.lineno


def test_only_converters_and_decoders_name_an_old_release():
    naming = {name: found for name, text in sources() if (found := mentions_in(text))}
    assert {name: found for name, found in naming.items() if name not in DECODERS} == {}
    assert DECODERS.keys() - naming.keys() == set(), "remove these from the list"


def test_no_code_has_a_fallback_for_an_old_node():
    found = [name for name, text in sources() if name.endswith(".py") for _ in branches_in(text)]
    assert sorted(found) == sorted([*COMPARING, *COMPARING_TWICE, *COMPARING_TWICE])


@pytest.mark.parametrize(
    "text",
    [
        "# the leader may run 0.4",
        '"""A node of release\n    0.11 sends none."""',
        '"it runs a release before 0.10"',
        "// An older node, or a proxy",
        "-- 0.3 cannot read it",
        "warn(DeprecationWarning)",
        'if profile.version < "0.9.0":',
    ],
)
def test_a_mention_is_found(text):
    assert mentions_in(text)


@pytest.mark.parametrize("text", ["a pause of 0.5 s", "timeout=0.1", "release 0.13", "host of 10.0.0.4"])
def test_a_quantity_and_the_previous_release_are_no_mentions(text):
    assert not mentions_in(text)


@pytest.mark.parametrize(
    "code",
    [
        "try: new()\nexcept (AccessDenied, UpgradeRequired): old()",
        "with suppress(UpgradeRequired): new()",
        "if isinstance(outcome, UpgradeRequired): old()",
        "if error.code == UpgradeRequired.code: old()",
        "match error:\n case UpgradeRequired(): old()",
    ],
)
def test_a_fallback_is_found(code):
    assert list(branches_in(code))
