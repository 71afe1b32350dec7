"""A backup decodes few records, but verifies all of them."""

import pytest

from allsource.cli.backup.manifest import outline
from allsource.storage.model.errors import Corrupt
from tests.support.checkpoints import log_of


def test_a_damaged_or_missing_record_is_found_wherever_it_is():
    entries = log_of(0, 200).entries
    records = [entry.record for entry in entries]
    assert outline(records) == entries[:64] + [entries[at] for at in (64, 127, 128, 191, 192, 200)]
    for at in (1, 63, 64, 65, 100, 127, 128, 199):
        for replacement in ([], [records[at][:-1] + b"?"]):
            with pytest.raises(Corrupt):
                outline(records[:at] + replacement + records[at + 1 :])
