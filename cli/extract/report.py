"""Prints the first few lines of each kind about single streams, and saves all of them in the directory."""

from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from allsource.cli.output import LISTED_MAX, note, say
from allsource.storage.model.printable import pluralize, printable

REPORT = "report.txt"


class Report:
    """Collects what `extract` or `undelete` has to say about single streams."""

    def __init__(self) -> None:
        self.results: list[str] = []
        """The lines for standard output."""
        self._warnings: defaultdict[str, list[str]] = defaultdict(list)

    def warn(self, stream: str, template: str, *values: object) -> None:
        """Add a warning. Each template is a kind of its own, so frequent warnings hide no rare one."""
        self._warnings[template].append(f"warning: stream {stream!r}: {template.format(*values)}")

    def show(self, directory: Path | None) -> None:
        """`directory` is None after a failure that has left none. If it cannot be written, all lines are
        printed."""
        kinds = [(say, sorted(self.results)), *((note, sorted(each)) for each in self._warnings.values())]
        is_summary = directory is None or _save(directory, [line for _, lines in kinds for line in lines])
        where = f"; {directory / REPORT} has all" if directory else ""
        for write, lines in kinds:
            shown = lines[:LISTED_MAX] if is_summary else lines
            for line in shown:
                write(line)
            if omitted := len(lines) - len(shown):
                write(f"  and {pluralize(omitted, 'more such line')}{where}")


def _save(directory: Path, lines: list[str]) -> bool:
    with suppress(OSError):
        with (directory / REPORT).open("a", encoding="utf-8") as file:
            file.writelines(f"{printable(line)}\n" for line in lines)
        return True
    return False
