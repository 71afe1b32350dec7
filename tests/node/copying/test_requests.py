"""A node's copy workers fit its container's requests."""

from unittest.mock import Mock

from allsource.cluster.membership.copy_plan import Capacity
from allsource.node.copying import arrivals
from allsource.node.daemon import EXIT_SETTINGS, run_node
from allsource.node.replica import assembly
from tests.support.nodes import _quiet, running, settings_in  # noqa: F401

GIB = 1 << 30


async def test_a_small_pod_on_a_large_machine_starts_few_workers(tmp_path, monkeypatch):
    monkeypatch.setattr(assembly, "usable_cores", lambda: 64)
    monkeypatch.setattr(assembly, "usable_memory", lambda: 256 * GIB)
    monkeypatch.setenv("ALLSOURCE_REQUESTED_MILLICORES", "2000")
    monkeypatch.setenv("ALLSOURCE_REQUESTED_BYTES", str(2 * GIB))
    monkeypatch.setattr(arrivals, "Arrivals", built := Mock(wraps=arrivals.Arrivals))
    async with running(tmp_path, 1, partitions=1, durability="os"):
        assert built.call_args.kwargs["capacity"] == Capacity(cores=1, workers=2)


def test_a_request_with_a_unit_stops_the_start(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("ALLSOURCE_REQUESTED_BYTES", "2Gi")
    assert run_node(settings_in(tmp_path, 1), "n1") == EXIT_SETTINGS
    assert "ALLSOURCE_REQUESTED_BYTES" in capfd.readouterr().err
