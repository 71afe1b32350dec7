"""MkDocs hooks that publish the repository files to which the manual links.

Pages link to files outside `docs/` by relative path, which works in a checkout. MkDocs publishes only
`docs/`, so these hooks add each linked file under `source/` and rewrite the links. A file that is not
Markdown becomes a page with one code block.
"""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LINK = re.compile(r"(?<=\]\()[^):#\s]+(?=[)#])")
"""The path of a relative link, without its anchor."""

_sources: dict[str, Path] = {}
"""The repository file for each page of the site."""


def _uri(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    return f"source/{path.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def _markdown(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    return f"# {path.relative_to(ROOT)}\n\n````{path.suffix[1:]}\n{path.read_text()}````\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    _sources.clear()
    pending = list(DOCS.rglob("*.md"))
    while pending:
        path = pending.pop()
        uri = _uri(path)
        if uri in _sources or not path.is_file():  # MkDocs reports a broken link itself
            continue
        _sources[uri] = path
        if not path.is_relative_to(DOCS):
            unlisted = InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, uri, content=_markdown(path), inclusion=unlisted))
        if path.suffix == ".md":
            pending += [(path.parent / target).resolve() for target in LINK.findall(path.read_text())]
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    path = _sources[page.file.src_uri]
    if path.suffix != ".md":
        return markdown
    here = posixpath.dirname(page.file.src_uri) or "."
    return LINK.sub(lambda link: posixpath.relpath(_uri((path.parent / link[0]).resolve()), here), markdown)
