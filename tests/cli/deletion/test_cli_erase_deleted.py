"""`erase` covers deleted events, so `import --undelete` does not bring their data back."""

import pytest

from tests.support.transfers import starting

pytestmark = pytest.mark.long


@pytest.mark.parametrize("versions", [(), ("--version", 1)])
@pytest.mark.parametrize("selections", [["--tag=t"], ["--prefix={t}"], ["{t}a", "{t}b", "{t}c"]])
def test_erased_events_are_not_undeleted(tmp_path, capsys, selections, versions):
    with starting(tmp_path, capsys) as start:
        cluster = start()
        for stream in ("{t}a", "{t}b", "{t}c", "other"):
            cluster.add(stream, 1, 2)
        cluster.export()
        cluster.db.delete("other")
        cluster.db.delete("{t}a")
        cluster.db.truncate("{t}b", 3)
        cluster.db.truncate("{t}c", 2)
        for selection in selections:
            assert cluster.run("erase", selection, *versions, "--yes")[0] == 0
        cluster.export()
        cluster.load("--undelete")
        assert [each.json() for each in cluster.db.read_tag("t").events if not each.erased] == (
            [2, 2, 2] if versions else []
        )
        assert list(cluster.data("other").values()) == [1, 2]
