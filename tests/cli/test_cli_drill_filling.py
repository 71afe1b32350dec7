"""When `drill fill-disks` fails. integration/test_drill_fill_disks.py has a run that passes."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from allsource.cli.control.cluster import ClusterFault
from allsource.cli.drill.filling import FOUNDERS, RESERVE_BYTES, SMALL, FillDrill, Filling, FillOptions
from allsource.cli.drill.report import Report, report_json, verdict_lines


async def test_a_disk_that_is_full_for_a_moment_fails_the_drill_while_no_node_responds(monkeypatch):
    small = iter([RESERVE_BYTES, RESERVE_BYTES, RESERVE_BYTES - 1])

    def disk_usage(path):
        return SimpleNamespace(free=next(small, 2 * RESERVE_BYTES) if path.name == SMALL else 50 << 20)

    monkeypatch.setattr("shutil.disk_usage", disk_usage)
    cluster = SimpleNamespace(ids=FOUNDERS, config=Path("c.yaml"), until=lambda *_: asyncio.Event().wait())
    filling = Filling()
    drill = FillDrill(cluster, SimpleNamespace(now=lambda: 0.0), FillOptions(192 << 20, 1024, 1), filling)
    with pytest.raises(ClusterFault, match=SMALL) as raised:
        await drill.run()
    assert filling.lowest_free_bytes == dict.fromkeys(FOUNDERS, 50 << 20) | {SMALL: RESERVE_BYTES - 1}

    report = Report("fill-disks", len(FOUNDERS), 1, filling=filling, stopped=raised.value.message)
    assert not report_json(report)["ok"]
    assert verdict_lines(report)[-1].startswith("FAILED")
