"""Creates a build: lowers a copy of the source, translates it to C with mypyc, and compiles the C.

`scripts/compile` runs this module. It needs a C compiler, Python's headers, and the version of mypy that
the lock file pins. The output of other versions is untested.

This module calls the compiler itself, because setuptools compiles a library's files one at a time.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from importlib import import_module
from pathlib import Path
from typing import Any

from allsource.node.compiled import loading
from allsource.node.compiled.lowering import lowered
from allsource.node.compiled.modules import LIBRARY, MODULES

FAILED, NO_TOOLS = 1, 3
"""Exit statuses."""

_MYPY_INI = f"""
[mypy]
explicit_package_bases = True
ignore_missing_imports = True

[mypy-{",".join(sorted(MODULES))}]
warn_unreachable = True
enable_error_code = redundant-expr
"""
_C_OPTIONS = ("-w", "-DNDEBUG", "-fwrapv", "-fno-strict-aliasing", "-fvisibility=hidden", "-fno-plt")


def missing_tool() -> str:
    """What this machine lacks for a build, or an empty string."""
    if sys.platform != "linux":
        return "Linux"
    if shutil.which(_compiler()[0]) is None:
        return f"the C compiler {_compiler()[0]}"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's headers (Debian: python3-dev)"
    return ""


def build() -> None:
    """Build, and remove earlier builds. A lock ensures that only one process builds.

    Raises `CalledProcessError` if the C compiler fails, and `SystemExit` if mypyc does. Both have printed
    the reason.
    """
    builds = loading.ROOT / loading.BUILDS
    builds.mkdir(exist_ok=True)
    with open(__file__) as lock, tempfile.TemporaryDirectory() as work, chdir(work):
        fcntl.flock(lock, fcntl.LOCK_EX)
        copy = _copied(Path("allsource"))
        target = builds / loading.place(copy).name  # hash the copy: the source may change meanwhile
        if target.is_dir():
            return
        made = _compiled(_translated(copy))
        for earlier in builds.iterdir():
            shutil.rmtree(earlier)
        shutil.copytree(made, builds / "half", copy_function=_copy_durably).rename(target)


def _copied(copy: Path) -> Path:
    for path in loading.sources():
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(loading.ROOT / path, copy / path)
    return copy


def _translated(copy: Path) -> list[Any]:
    """Lower the copy, generate C, and return setuptools' `Extension`s. The whole copy is type-checked,
    which finds code that treats a `NativeStruct` as a msgspec struct."""
    paths = {module: Path(*module.split(".")).with_suffix(".py") for module in sorted(MODULES)}
    for module, path in paths.items():
        path.write_text(lowered(module, path.read_text("utf-8")), "utf-8")
    Path("mypy.ini").write_text(_MYPY_INI)
    extensions: list[Any] = import_module("mypyc.build").mypycify(
        [str(copy / path) for path in loading.sources(copy)],
        only_compile_paths=[str(path) for path in paths.values()],
        group_name=LIBRARY,
        multi_file=True,
        opt_level="2",
        debug_level="0",
    )
    return extensions


def _compiled(extensions: list[Any]) -> Path:
    """Compile and link on all cores, and return the folder with the libraries."""
    made = Path("made")
    made.mkdir()
    compiles, links = [], []
    for extension in extensions:
        folders = (
            *extension.include_dirs,
            sysconfig.get_path("include"),
            sysconfig.get_path("platinclude"),
        )
        options = [*extension.extra_compile_args, *_C_OPTIONS, *[f"-I{folder}" for folder in folders]]
        compiles += [["-c", "-fPIC", *options, source, "-o", f"{source}.o"] for source in extension.sources]
        objects = [f"{source}.o" for source in extension.sources]
        links.append(["-shared", *objects, "-o", str(made / loading.file_name(extension.name))])
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for calls in (compiles, links):
            list(pool.map(subprocess.check_call, [[*_compiler(), *arguments] for arguments in calls]))
    return made


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")


def _copy_durably(source: str, target: str) -> None:
    """Copy and sync a file, so that a power cut cannot leave a finished build with empty libraries."""
    with open(shutil.copy(source, target), "rb") as file:
        os.fsync(file.fileno())


def main() -> int:
    """Build if there is no current build, reporting on standard error. Returns the exit status."""
    if not loading.is_wanted() or loading.usable():
        return 0
    if missing := missing_tool():
        print(
            f"Nodes will run as pure Python, which is slower: compiling requires {missing}.",
            file=sys.stderr,
        )
        return NO_TOOLS
    print(
        f"Compiling (a minute or two, needed once; set {loading.PURE_VARIABLE}=1 to skip) ...",
        file=sys.stderr,
    )
    try:
        build()
    except (OSError, ValueError, subprocess.CalledProcessError, SystemExit) as error:
        why = "see mypyc's errors above" if isinstance(error, SystemExit) else error
        print(f"The build failed, so nodes will run as pure Python: {why}", file=sys.stderr)
        return FAILED
    return 0


if __name__ == "__main__":
    sys.exit(main())
