"""Finds the build for this source, and makes a process import it.

Invariant: a process runs all the compiled modules or none, and never a build of different source. A build's
folder is named after a digest of all its inputs, and appears only when it is complete.
"""

import hashlib
import os
import sys
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path

from allsource.node.compiled.modules import LIBRARY, MODULES

PURE_VARIABLE = "ALLSOURCE_PURE"
"""If this variable is set and is neither empty nor 0, no build is used, and `scripts/` create none."""

ROOT = Path(__file__).parents[2]
"""The folder that holds the top-level packages: a checkout, or the installed `allsource`."""

BUILDS = Path("node/compiled/built")

_TOP_FOLDERS = ("cluster", "config", "node", "storage")
_NOT_READ = ("node/http", "storage/postgres")
"""No compiled module depends on these, so changing them does not invalidate a build."""
_LIBRARY_MODULE = f"{LIBRARY}__mypyc"


def sources(root: Path = ROOT) -> list[Path]:
    """A build's inputs, relative to `root`. They include uncompiled modules, because machine code depends
    on the types that it imports, and on the order of a `NamedTuple`'s fields."""
    paths, folders = [], [Path(top) for top in _TOP_FOLDERS]
    while folders:
        folder = folders.pop()
        for name in os.listdir(root / folder):
            path = folder / name
            if path.suffix == ".py" and path.stem.isidentifier():
                paths.append(path)
            elif os.path.exists(root / path / "__init__.py") and path.as_posix() not in _NOT_READ:
                folders.append(path)  # packages only: a node's data may be next to its config file
    return sorted(paths)


def place(root: Path = ROOT) -> Path:
    """The folder of the build for this source and interpreter, whether or not it exists."""
    digest = hashlib.sha256(EXTENSION_SUFFIXES[0].encode())
    for path in sources(root):
        digest.update(b"%b\0%b\0" % (bytes(path), (root / path).read_bytes()))
    return root / BUILDS / digest.hexdigest()[:16]


def file_name(module: str) -> str:
    """The name of a module's file in a build."""
    return module + EXTENSION_SUFFIXES[0]


def is_wanted() -> bool:
    """False if `PURE_VARIABLE` selects pure Python."""
    return os.environ.get(PURE_VARIABLE, "").strip().lower() in ("", "0", "false", "no", "off")


def usable() -> Path | None:
    """The build that a node would use if it started now, or None."""
    return build if is_wanted() and (ROOT / BUILDS).is_dir() and (build := place()).is_dir() else None


def use() -> None:
    """Make later imports use the build, if there is one and no compiled module is imported yet."""
    if not MODULES.isdisjoint(sys.modules) or (build := usable()) is None:
        return
    finder = _Finder(build)
    sys.meta_path.insert(0, finder)
    try:
        import_module(_LIBRARY_MODULE)
    except ImportError as error:  # for example, built against another C library
        sys.meta_path.remove(finder)
        print(
            f"allsource: running as pure Python: {error}; remove {build} and compile again", file=sys.stderr
        )


def is_used() -> bool:
    """Whether this process runs compiled modules."""
    return _LIBRARY_MODULE in sys.modules


class _Finder:
    """Finds the compiled modules before Python finds their source (`importlib.abc.MetaPathFinder`)."""

    def __init__(self, build: Path) -> None:
        self._build = build

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name in MODULES or name == _LIBRARY_MODULE:
            return spec_from_file_location(name, self._build / file_name(name))
        return None
