"""The manual's generated blocks of figures, and the machine and release that they were measured on.

The headline results are in docs/performance.md, and the others in docs/reference/benchmarks.md.
"""

import tempfile
from collections.abc import Mapping
from pathlib import Path

from allsource.cli.bench.measure import machine_facts
from allsource.config.load import load_settings
from allsource.config.version import VERSION
from scripts.benchmarks.manual import readme
from scripts.benchmarks.manual.blocks import block, has_block, replace_block
from scripts.benchmarks.manual.tables import markdown, tables
from scripts.benchmarks.shared import ROOT, THREE_NODES

PAGE = ROOT / "docs" / "performance.md"
DETAILS = PAGE.parent / "reference" / "benchmarks.md"
MACHINE = "machine"
"""The block that describes the run of all sections."""


def facts() -> dict[str, str]:
    """What a figure that is measured now depends on."""
    found = machine_facts(load_settings(THREE_NODES), Path(tempfile.gettempdir()), 0)
    python = found["python"].replace(" started from here", "").partition(" (")[0]
    software = f"{found['system'].split()[0]}, {python}"
    return {
        "release": VERSION,  # a commit's hash would not survive a rebase
        "processor": found["processor"],
        "software": software,
        "disk": found["disk"],
    }


class Page:
    """The page, its details, and the README in the directory above it. Each change is written at once."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._details = path.parent / DETAILS.relative_to(PAGE.parent)
        self._readme = path.resolve().parent.parent / "README.md"

    def check(self, *names: str) -> None:
        """End the program unless the page has these blocks."""
        try:
            for name in names:
                self.read(name)
        except (OSError, ValueError) as error:
            raise SystemExit(f"cannot write the results into {self.path}: {error}") from None

    def read(self, name: str) -> str:
        return block(self._path_of(name).read_text(), name)

    def _path_of(self, name: str) -> Path:
        is_detail = self._details.exists() and has_block(self._details.read_text(), name)
        return self._details if is_detail else self.path

    def write(self, name: str, text: str) -> None:
        path = self._path_of(name)
        page = replace_block(path.read_text(), name, text)
        path.write_text(page)
        if path.resolve().match("docs/performance.md") and self._readme.exists():
            before = self._readme.read_text()
            if has_block(before, readme.BLOCK):
                self._readme.write_text(replace_block(before, readme.BLOCK, readme.figures(page)))

    def record(self, now: Mapping[str, str]) -> None:
        self.write(MACHINE, markdown({"run": name, "value": value} for name, value in now.items()))

    def differences(self, now: Mapping[str, str]) -> list[str]:
        """A paragraph for figures that are not from the recorded release and machine, or else nothing."""
        page = self.path.read_text()
        found = tables(block(page, MACHINE)) if has_block(page, MACHINE) else []
        recorded = {row.get("run"): row.get("value", "") for rows in found for row in rows}
        if recorded.get("processor") != now["processor"]:
            recorded.pop("disk", None)  # another machine has another disk, whatever its file system
        # The time of an fdatasync differs in every run.
        other = [
            f"{name.capitalize()}: {value}."
            for name, value in now.items()
            if recorded.get(name, "").partition("; fdatasync")[0] != value.partition("; fdatasync")[0]
        ]
        return [" ".join([readme.SEPARATE_RUN, *other])] if other else []
