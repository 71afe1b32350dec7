"""Which facts prove a restore (rule 132)."""

import pytest

from allsource.storage.model.recovery.restores import (
    RETENTION_WAIT_S,
    Facts,
    Server,
    Site,
    continuity,
    retention_waits,
)

SITE, SERVER = Site("files", "boot"), Server("database", "system", "17")
CHANGES = {
    "nothing": (Facts(SITE, SERVER), "unbroken"),
    "reboot": (Facts(SITE._replace(device="next"), SERVER), "interrupted"),
    "mount": (Facts(SITE._replace(mount="next"), SERVER), "interrupted"),
    "renumbered files": (Facts(Site("other", "boot", is_exact=False), SERVER), "interrupted"),
    "pg_upgrade": (Facts(Site("files", "next"), Server("database", "other", "18")), "interrupted"),
    "hidden server": (Facts(Site("files", "next"), Server("database")), "interrupted"),
    "files or tables": (Facts(SITE._replace(files="other"), SERVER), "copied"),
    "overwritten files": (Facts(SITE, SERVER, is_overwritten=True), "copied"),
    "database": (Facts(SITE, SERVER._replace(database="other")), "copied"),
    "server": (Facts(SITE, SERVER._replace(system="other")), "copied"),
}


@pytest.mark.parametrize(("found", "expected"), CHANGES.values(), ids=CHANGES)
def test_only_proof_makes_a_copy(found, expected):
    assert continuity(Facts(SITE, SERVER), found) == expected


def test_a_record_without_a_server_proves_nothing():
    assert continuity(Facts(SITE), Facts(SITE, SERVER)) == "unbroken"


def test_retention_waits_for_a_bounded_time_whichever_way_the_clock_steps():
    assert retention_waits(b"5000", 5000 + RETENTION_WAIT_S - 1)
    assert not retention_waits(b"5000", 5000 + RETENTION_WAIT_S)
    assert not retention_waits(b"5000", 5000 - RETENTION_WAIT_S)
