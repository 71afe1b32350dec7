"""A backup verifies all records."""

import pytest

from allsource.cli.backup.manifest import verified_entries
from allsource.storage.model.errors import Corrupt
from tests.support.checkpoints import log_of


def test_a_damaged_or_missing_record_is_found_wherever_it_is():
    entries = log_of(0, 200).entries
    records = [entry.record for entry in entries]
    assert verified_entries(records) == entries
    for at in (1, 100, 199):
        for replacement in ([], [records[at][:-1] + b"?"]):
            with pytest.raises(Corrupt):
                verified_entries(records[:at] + replacement + records[at + 1 :])
