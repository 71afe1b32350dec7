"""The benchmark of simulated links and disks."""

from scripts.benchmarks import profiles
from scripts.benchmarks.manual.tables import rows_of


async def test_the_figures_follow_the_delays_of_the_profile(capsys) -> None:
    await profiles.run(rounds=1, seconds=0.1, only=["three regions"])
    (row,) = rows_of(capsys.readouterr().out)
    trip, sync, read, append, failover = (
        float(row[name]) for name in ("round trip", "sync", "read p50", "append p50", "failover p50")
    )
    assert trip <= read < 2 * trip
    assert trip + sync <= append < 2 * trip < failover
