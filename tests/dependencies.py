"""Which files of the checkout a test module uses, read from the text of the tests.

The search is textual, so that it also finds patched paths, plugins and programs in strings.
"""

import re
import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path, PurePosixPath

_PACKAGE = r"(?:allsource|tests|integration)"
_DOTTED = re.compile(rf"({_PACKAGE}(?:\.\w+)*)(?: import (\([^)]*\)|.*))?")
_QUOTED_PATH = re.compile(r'"([\w./-]+)(?=["{:])')
_LISTS_OF_TESTS = ("tests/selections.py", "tests/tiers.py")
"""They name tests without using them."""


def git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=root, text=True)


def files_of(root: Path) -> list[str]:
    """Every file that git does not ignore."""
    names = git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return sorted({name for name in names if (root / name).is_file()})


def is_test_code(name: str) -> bool:
    return name.endswith(".py") and name.startswith(("tests/", "integration/", "conftest.py"))


def is_test_module(name: str) -> bool:
    return is_test_code(name) and name.rpartition("/")[2].startswith("test_")


def reachable(first: Iterable[str], neighbours: Callable[[str], Iterable[str]]) -> set[str]:
    found, waiting = set(), list(first)
    while waiting:
        if (name := waiting.pop()) not in found:
            found.add(name)
            waiting += neighbours(name)
    return found


class Dependencies:
    """All names are paths from the top of the checkout."""

    def __init__(self, root: Path) -> None:
        self.files = files_of(root)
        self.modules = list(filter(is_test_module, self.files))
        self.sources = {
            name: (root / name).read_text(errors="replace")
            for name in self.files
            if is_test_code(name) or name.startswith("scripts/")
        }
        self._by_import = {_imported_as(name): name for name in self.files if name.endswith(".py")}
        self._by_path = defaultdict(list)
        for name in self.files:
            for spelling in _spellings(name):
                self._by_path[spelling].append(name)
        self.imports = {name: set(self._imported_by(name)) for name in self.sources}
        self.paths = {name: set(self._quoted_by(name)) for name in self.sources}
        """The files whose path each source has in a string."""

    def conftests_of(self, name: str) -> list[str]:
        candidates = (str(folder / "conftest.py") for folder in PurePosixPath(name).parents)
        return [conftest for conftest in candidates if conftest in self.sources]

    def _imported_by(self, name: str) -> Iterator[str]:
        for module, members in set(_DOTTED.findall(self.sources[name])):
            for longest in [f"{module}.{member}" for member in re.findall(r"\w+", members)] or [module]:
                dotted = longest
                while dotted and dotted not in self._by_import:
                    dotted = dotted.rpartition(".")[0]
                if dotted:
                    yield self._by_import[dotted]

    def _quoted_by(self, name: str) -> Iterator[str]:
        if name in _LISTS_OF_TESTS:
            return
        source, folder = self.sources[name], name.rpartition("/")[0]
        for path in set(_QUOTED_PATH.findall(source)):
            yield from self._by_path.get(path, ())
            yield from self._by_path.get(f"{folder}/{path}", ())


def _imported_as(name: str) -> str:
    path = name if is_test_code(name) else f"allsource/{name.removeprefix('sdk/')}"
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _spellings(name: str) -> set[str]:
    """How a test may name a file. `page` takes no folder and no suffix."""
    if name.startswith("docs/"):
        return {name, name.removeprefix("docs/"), name.removeprefix("docs/").removesuffix(".md")}
    if is_test_code(name) and not name.endswith(("conftest.py", "__.py")):
        return {name, name.rpartition("/")[2]}
    return {name}
