"""Percentiles, and number formats for command output."""

import math
import re
from collections.abc import Sequence
from decimal import Decimal

_PRINTED_SIZE = re.compile(r"([0-9]{1,20}(?:,[0-9]{3})?(?:\.[0-9]{1,20})?) ?([KMGT])(?:iB)?")


def percentile(values: Sequence[float], percent: float) -> float:
    """The nearest-rank percentile, which is always one of the values; 0 if there are none."""
    if not values:
        return 0.0
    ordered = sorted(values)
    return ordered[max(0, math.ceil(percent / 100 * len(ordered)) - 1)]


def show_ms(seconds: float) -> str:
    """Format seconds as milliseconds: `0.512`, `12.3`, `250`."""
    ms = seconds * 1000
    if ms >= 100:
        return f"{ms:.0f}"
    return f"{ms:.3f}" if ms < 1 else f"{ms:.2f}" if ms < 10 else f"{ms:.1f}"


def show_rate(per_second: float) -> str:
    """Format a rate: `12,345`."""
    return f"{per_second:,.0f}"


def duration(seconds: float) -> str:
    """A time in its two largest units: `42s`, `3m10s`, `5h02m`, `12d04h`."""
    whole = int(seconds)
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m{whole % 60:02}s"
    if whole < 86_400:
        return f"{whole // 3600}h{whole % 3600 // 60:02}m"
    return f"{whole // 86_400}d{whole % 86_400 // 3600:02}h"


def size(number: int) -> str:
    """Bytes in at most four characters and a unit: `640K`, `12M`, `1.5G`, `120G`."""
    value, unit = number / 1024, "K"
    for larger in "MGT":
        if value < 1000:
            break
        value, unit = value / 1024, larger
    return f"{value:.1f}{unit}" if value < 10 and unit != "K" else f"{value:.0f}{unit}"


def as_setting(rate: str) -> str:
    """Translate a rate as the commands and the console print it (`1.2M/s`, `32 MiB/s`) into the form of a
    config file. Other text only loses its `/s`."""
    text = rate.strip().removesuffix("/s")
    if (match := _PRINTED_SIZE.fullmatch(text)) is None:
        return text
    return str(round(Decimal(match[1].replace(",", "")) * 1024 ** ("KMGT".index(match[2]) + 1)))
