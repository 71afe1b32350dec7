"""The map in `ARCHITECTURE.md` lists exactly the folders that exist, and says which are pure."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator

from scripts.import_graph import ROOT, TOP_FOLDERS, folders, modules
from tests.examples import fenced
from tests.support.layers import PURE

MAP = fenced((ROOT / "ARCHITECTURE.md").read_text(), "")[0]
_NAME = re.compile(r"(?<![\w/])([a-z_]+)/")


def drawn() -> Iterator[tuple[str, list[str]]]:
    """Each package in the map, with its lines."""
    for block in re.split(r"^(?=\w)", MAP, flags=re.MULTILINE):
        if block:
            room, _, rest = block.partition("/")
            yield room, rest.splitlines()


def test_the_map_names_every_folder_and_no_other() -> None:
    told = {room: set(_NAME.findall("\n".join(lines))) for room, lines in drawn()}
    there: dict[str, set[str]] = {room: set() for room in TOP_FOLDERS}
    for module in modules():
        room, *inner, _ = module.path.relative_to(ROOT).parts
        there[room].update(inner)
    assert {room: told[room] for room in TOP_FOLDERS} == there


def test_the_map_names_every_package_and_no_other() -> None:
    files = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    rooms = {name.partition("/")[0] for name in files.splitlines() if "/" in name}
    assert {room for room, _ in drawn()} == {room for room in rooms if not room.startswith(".")}


def test_the_map_says_which_folders_are_pure() -> None:
    pure = {name.rpartition(".")[2] for name in PURE if name in folders()}
    told = {
        name
        for room, lines in drawn()
        for line in lines
        if room in TOP_FOLDERS and line.endswith("pure")
        for name in _NAME.findall(line)
    }
    assert told == pure
