"""A restore needs `--undelete` for a timer that was erased after it had ended."""

import pytest

from allsource.config.load import load_settings
from allsource.storage.model.times import rfc3339
from tests.storage.timer_contract import event, timer
from tests.support.backups import Site
from tests.support.trading import running

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("steps", "is_refused"),
    [
        ("cancel erase", True),
        ("cancel backup erase", True),
        ("cancel erase add scavenge", True),
        ("erase", False),
        ("erase cancel", False),
        ("add erase add scavenge", False),
    ],
)
async def test_only_a_timer_that_ended_before_the_erasure_counts(tmp_path, capsys, steps, is_refused):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        point = await client.append("a", event(), timers=[timer("t")])
        await site.backup()
        for number, step in enumerate(steps.split()):
            if step == "cancel":
                await client.append("a", event(), cancel_timers=["t"])
            elif step == "add":
                await client.append("a", event(), timers=[timer(f"t{number}")])
            elif step == "erase":
                await client.erase_by_label(["ada"])
            elif step == "backup":
                await site.backup()
            else:
                site.scavenge()
        await site.backup()
    for options in ("--until", rfc3339(point.timestamp_us)), ("--backup", site.archive.complete(None)[0]):
        status, said = site.restore(*options)
        assert bool(status) == is_refused, said
        if is_refused:
            assert "--undelete" in str(said)
            _, said = site.restore(*options, "--undelete")
        assert said["pending_timers"] == 1
