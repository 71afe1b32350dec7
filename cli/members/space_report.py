"""Formats the machines' disks and the partitions' sizes for the status commands. Pure."""

from statistics import median_low

from allsource.cli.control.status import owner_map
from allsource.cli.numbers import duration, size
from allsource.cluster.membership.status import FULL, TIGHT, MachineSpace, SpaceView

DISK_COLUMNS = ("machine", "disk used", "level", "free", "stored", "lasts")
_BAR_WIDTH = 20
_LINE_WIDTH = 80
_YEAR_S = 365 * 86_400


def bar(fraction: float) -> str:
    """`[#####---------------]`."""
    return f"[{'#' * int(fraction * _BAR_WIDTH):-<{_BAR_WIDTH}}]"


def disk_rows(space: SpaceView | None) -> list[list[str]]:
    """A row for each machine that is up and measures its disk."""
    return [
        [
            disk.machine,
            _used(disk),
            disk.level,
            size(disk.free_bytes),
            size(disk.stored_bytes),
            _lasts(disk),
        ]
        for disk in (space.machines if space else ())
    ]


def _used(disk: MachineSpace) -> str:
    if not disk.total_bytes:
        return "-"
    used = max(0, 1 - disk.free_bytes / disk.total_bytes)
    return f"{bar(used)} {int(used * 100):>3}% of {size(disk.total_bytes)}"


def _lasts(disk: MachineSpace) -> str:
    if disk.level == FULL:
        return "below the reserve"
    if disk.seconds_left is None:
        return "-"
    return "over a year" if disk.seconds_left > _YEAR_S else f"about {duration(disk.seconds_left)}"


def tight_lines(space: SpaceView | None) -> list[str]:
    """A line for each tight machine. A full one shows in the state of its nodes."""
    return [
        f"machine {disk.machine} is tight: {size(disk.free_bytes)} is free"
        + ("" if disk.seconds_left is None else f", which lasts {_lasts(disk)}")
        for disk in (space.machines if space else ())
        if disk.level == TIGHT
    ]


def size_lines(space: SpaceView | None) -> list[str]:
    """A summary of the partitions' sizes, and then each of them; nothing if none is known."""
    sizes = [each.bytes for each in space.partitions] if space else []
    if not any(sizes):
        return []
    summary = (
        f"partition sizes: {size(sum(sizes))} in all, median {size(median_low(sizes))},"
        f" largest {size(max(sizes))} (partition {sizes.index(max(sizes))})"
    )
    return [summary, *owner_map(list(map(size, sizes)), _LINE_WIDTH)]
