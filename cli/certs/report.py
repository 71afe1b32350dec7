"""Prints the results of `allsource certs`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from allsource.cli.output import echo_table, say, shown

if TYPE_CHECKING:
    from allsource.cli.certs.checking import Findings
    from allsource.cli.certs.making import Done


def show_done(done: Sequence[Done]) -> None:
    """Print which files were created and which are unchanged."""
    rows = [
        [one.of, shown(one.path), f"new, until {one.until:%Y-%m-%d}" if one.until else "unchanged"]
        for one in done
    ]
    echo_table("", ("of", "file", ""), rows)


def show_findings(found: Sequence[Findings]) -> None:
    """Print each fault with its remedy, or the certificates and their expiry if there is no fault."""
    faults = [fault for one in found for fault in one.faults]
    for fault in faults:
        say(f"{fault.of}: {shown(fault.path)} {fault.trouble}; {fault.remedy}")
    if not faults:
        seen = [seen for one in found for seen in one.seen]
        rows = [[one.of, f"{one.until:%Y-%m-%d}", one.signed_by, shown(one.path)] for one in seen]
        echo_table("", ("of", "until", "signed by", "file"), rows)


def findings_json(found: Sequence[Findings]) -> dict[str, Any]:
    """The findings as JSON."""
    faults = [fault for one in found for fault in one.faults]
    return {
        "ok": not faults,
        "faults": [
            {"of": one.of, "file": str(one.path), "message": one.trouble, "remedy": one.remedy}
            for one in faults
        ],
        "certificates": [
            {
                "of": seen.of,
                "file": str(seen.path),
                "until": seen.until.isoformat(),
                "signed_by": seen.signed_by,
            }
            for one in found
            for seen in one.seen
        ],
    }
