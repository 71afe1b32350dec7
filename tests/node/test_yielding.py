"""What operators see of a cordoned or pausing node. tests/simulation/test_leadership.py has the rules."""

import asyncio
from collections import Counter
from random import Random

import pytest
import structlog
from click import ClickException
from structlog.testing import LogCapture

from allsource.cli.control.status import ClusterStatus, node_rows
from allsource.cli.drill.rounds import choose_victims
from allsource.cli.members.command import _cordon
from allsource.cli.members.progress import progress
from allsource.cli.members.report import check_health, status_json
from allsource.cluster.membership import changes
from allsource.cluster.membership.pauses import MEMORY_US, Pauses
from allsource.node.observe.pause_watch import PauseWatch
from allsource.storage.model.errors import InvalidRequest
from tests.node.members import Cluster, settings_for, until
from tests.support.nodes import _quiet, running

__all__ = ["_quiet"]

SECOND = 1_000_000


async def test_a_cordon_is_shown_and_survives_a_restart(tmp_path, capsys):
    async with running(tmp_path, 3) as nodes, asyncio.timeout(90):
        with pytest.raises(InvalidRequest, match="no member 'n9'"):
            await _cordon(nodes.settings, "cordon", "n9", waits=True)
        await _cordon(nodes.settings, "cordon", "n3", waits=True)
        assert "n3 leads 0 partitions" in capsys.readouterr().out

        await nodes.stop("n3")
        await nodes.start("n3")
        await nodes.ready()
        status = ClusterStatus.read((await nodes.http("n3", "/v1/cluster"))[1])
        assert Counter(part.wanted[0] for part in status.partitions) == {"n1": 4, "n2": 4}
        assert node_rows(status)[2][1] == "up, cordoned"
        assert [(warning.kind, warning.fails_check) for warning in status.warnings] == [("cordon", False)]

        await _cordon(nodes.settings, "uncordon", "n3", waits=True)
        assert "n3 leads 2 partitions" in capsys.readouterr().out


def test_a_cordon_lasts_as_long_as_the_membership():
    cordoned = changes.cordon(changes.founding_map(settings_for(3)), "n3", cordoned=True)
    assert changes.cordon(cordoned, "n3", cordoned=True) is cordoned
    assert changes.apply(cordoned, changes.members_of(settings_for(4)), 3).cordoned == ("n3",)
    assert changes.lose(cordoned, "n3").cordoned == ("n3",)
    assert changes.settle(changes.leave(cordoned, "n3")).cordoned == ()


async def test_a_pausing_node_is_named_and_holds_up_no_command():
    async with Cluster(3) as cluster:
        core, capture = cluster.members["n3"].core, LogCapture()
        watch = PauseWatch(core, structlog.wrap_logger(None, [capture], structlog.BoundLogger))
        now = int(asyncio.get_running_loop().time() * SECOND)
        core.pauses = Pauses(core.config.suspicion_us, MEMORY_US, now - 3 * SECOND)
        for seconds_ago in (2, 1, 0):
            core.pauses.beat(now - seconds_ago * SECOND)
        core.pauses.deposed(now)

        def seen():
            return progress([ClusterStatus.read(view.describe()) for view in cluster.views.values()])

        await until(lambda: seen().is_done and not seen().newest.owned_by("n3"))
        with pytest.raises(ClickException, match="n3") as failed:
            check_health(seen())
        assert failed.value.exit_code == 3
        assert status_json(seen())["settled"]
        status = seen().newest
        assert node_rows(status)[2][1] == "up, pauses repeatedly"
        assert ["n3 has recently had 3 pauses" in warning.message for warning in status.warnings] == [True]
        assert {("pauses", 3, "process"), ("yielding", True, "pauses")} <= {*cluster.views["n3"].samples()}
        watch.poll()
        watch.poll()
        assert [line.get("ms") for line in capture.entries] == [1000, None]

        units = [["n1"], ["n2"], ["n3"]]
        assert {choose_victims(units, status, Random(seed), 1) for seed in range(20)} == {("n1",), ("n2",)}
