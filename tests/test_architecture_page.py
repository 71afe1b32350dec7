"""The map in `ARCHITECTURE.md` lists exactly the folders that exist, and says which are pure."""

import subprocess
from collections.abc import Iterator

from scripts.import_graph import ROOT, modules
from tests.examples import fenced
from tests.support.layers import PURE

MAP = fenced((ROOT / "ARCHITECTURE.md").read_text(), "")[0]


def lines_by_folder() -> Iterator[tuple[str, str]]:
    """Each line of the map, after the path of its folder. A subfolder is indented by two more spaces."""
    path: list[str] = []
    for line in MAP.splitlines():
        depth = (len(line) - len(line.lstrip())) // 2
        path[depth:] = [line.split()[0].removesuffix("/")]
        yield "/".join(path), line


def test_the_map_has_one_line_for_each_package_and_top_level_folder() -> None:
    files = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    top_level = {name.partition("/")[0] for name in files.splitlines() if "/" in name and name[0] != "."}
    packages = {module.path.parent.relative_to(ROOT).as_posix() for module in modules()}
    assert sorted(folder for folder, _ in lines_by_folder()) == sorted(top_level | packages)


def test_the_map_says_which_packages_are_pure() -> None:
    pure = [module.path.parent for module in modules() if module.is_package and module.name in PURE]
    assert {ROOT / folder for folder, line in lines_by_folder() if line.endswith(" pure")} == set(pure)
