"""The console's source never parses text as markup, and refers to nothing outside the package."""

import re

import pytest

from allsource.node.console.site import STATIC

SOURCES = {path: path.read_text() for path in STATIC.rglob("*") if path.suffix != ".png" and path.is_file()}
PARSES_TEXT = re.compile(
    r"innerHTML|outerHTML|insertAdjacentHTML|setHTML|parseHTML|DOMParser|createContextualFragment|srcdoc"
    r"|document\.write|\beval\(|\bFunction\("
)
OUTSIDE_URL = re.compile(r"""(?:\b(?:https?|wss?):|["'`(])//(?!www\.w3\.org/2000/svg")\w[^\s"'`)]*""")
REFERENCE = re.compile(r"""(?:\bfrom |\bimport (?:url\()?|\bsrc=|\bhref=)"([^"#]+\.(?:js|css|svg))\"""")


@pytest.mark.parametrize(
    ("pattern", "example"),
    [(PARSES_TEXT, "cell.innerHTML = name"), (OUTSIDE_URL, 'import "https://example.org/a.js"')],
    ids=["markup", "outside URL"],
)
def test_no_file_has(pattern: re.Pattern[str], example: str) -> None:
    assert pattern.search(example)
    assert [(path.name, found) for path, text in SOURCES.items() for found in pattern.findall(text)] == []


@pytest.mark.completeness
def test_the_page_loads_every_file_and_no_missing_one() -> None:
    loaded, pending = set(), [STATIC / "index.html"]
    while pending:
        if (path := pending.pop()) not in loaded:
            loaded.add(path)
            pending += [(path.parent / name).resolve() for name in REFERENCE.findall(SOURCES[path])]
    assert loaded == set(SOURCES)
