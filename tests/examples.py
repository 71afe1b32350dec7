"""Extracts examples from the documentation, so that tests can run them as written."""

import ast
import inspect
import re
from pathlib import Path
from textwrap import dedent
from typing import Any

README = Path(__file__).resolve().parent.parent / "README.md"
DOCS = README.parent / "docs"


def page(name: str) -> str:
    """The text of a page of the manual, such as `operating/tls`."""
    return (DOCS / f"{name}.md").read_text()


def http_reference() -> str:
    """The text of the HTTP reference: its first page, then the topics in the order of that page's table."""
    first = page("reference/http")
    topics = re.findall(r"^\| \[.+\]\((http/[\w-]+)\.md\)", first, re.MULTILINE)
    return "".join([first, *(page(f"reference/{topic}") for topic in topics)])


def fenced(text: str, language: str) -> list[str]:
    """The blocks between ```` ```language ```` and ```` ``` ````, in order."""
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def commands(lines: str) -> list[str]:
    """The commands of a shell block. An indented line continues the previous command."""
    return re.findall(r"^\S.*(?:\n\s.*)*", lines, re.MULTILINE)


def literal(docstring: str) -> list[str]:
    """The indented blocks after a paragraph that ends with `::`."""
    found = re.findall(r"::\n\n((?:(?: {4}.*)?\n)+)", docstring)
    return [dedent(block).strip() + "\n" for block in found]


def replaced(text: str, replacements: dict[str, str]) -> str:
    """The text with placeholders replaced. Each placeholder must occur."""
    for placeholder, value in replacements.items():
        assert placeholder in text, f"{placeholder!r} is not in the example any more"
        text = text.replace(placeholder, value)
    return text


async def run(snippet: str, names: dict[str, Any]) -> None:
    """Run a snippet that may use `await`."""
    result = eval(compile(snippet, "snippet", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(result):
        await result
