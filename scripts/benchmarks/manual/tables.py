"""Reads the tables that benchmarks print, as aligned text or as Markdown, and writes them as Markdown."""

import math
import re
from collections.abc import Iterable, Mapping
from itertools import groupby, pairwise

from allsource.cli.output import markdown_table

Row = dict[str, str]
"""The cells of a row, by heading."""


def tables(text: str) -> list[list[Row]]:
    """The rows of each table. A line of prose, or an empty one, ends a table."""
    found = []
    for is_table, group in groupby(text.splitlines(), lambda line: line.startswith("|") or "  " in line):
        if is_table:
            lines = list(group)
            headings, *rows = _markdown_cells(lines) if lines[0].startswith("|") else _aligned_cells(lines)
            found.append([dict(zip(_distinct(headings), row, strict=True)) for row in rows])
    return found


def rows_of(text: str) -> list[Row]:
    """The rows of the first table. Raises `IndexError` if there is none."""
    return tables(text)[0]


def _markdown_cells(lines: list[str]) -> list[list[str]]:
    del lines[1]
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]


def _aligned_cells(lines: list[str]) -> list[list[str]]:
    """A column starts after two spaces in the heading. No cell of `plain_table` contains two spaces."""
    starts = [0, *(gap.end() for gap in re.finditer("  +", lines[0])), None]
    return [[line[start:end].strip() for start, end in pairwise(starts)] for line in lines]


def _distinct(headings: list[str]) -> list[str]:
    """The second column named `ratio` becomes `ratio 2`."""
    counts = [headings[: at + 1].count(name) for at, name in enumerate(headings)]
    return [name if count == 1 else f"{name} {count}" for name, count in zip(headings, counts, strict=True)]


def markdown(rows: Iterable[Mapping[str, str]]) -> str:
    """A table whose headings are the keys of the rows. Raises `IndexError` if there are no rows."""
    rows = list(rows)
    return re.sub(r"\bus\b", "µs", markdown_table(list(rows[0]), [list(row.values()) for row in rows]))


def number(cell: str) -> float:
    """The first number in a cell."""
    return float(re.findall(r"\d[\d,]*\.?\d*", cell)[0].replace(",", ""))


def shown(value: float) -> str:
    """Three significant digits at most, and no fraction: `12,300`, `52`."""
    digits = 2 - math.floor(math.log10(value)) if value >= 1 else 0
    return f"{round(value, min(0, digits)):,.0f}"


def rounded(cell: str) -> str:
    """A cell whose leading number has three significant digits at most."""
    return re.sub(r"^\d+(,\d{3})+", lambda found: shown(number(found[0])), cell)


def ratio(value: float, base: float) -> str:
    return f"{value / base:.2f}" if base else "-"
