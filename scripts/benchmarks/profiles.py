"""Simulates three nodes with the links and disks of real deployments, and reports latency and failover.

The nodes run the real consensus code in virtual time, so the figures do not depend on this machine. They
include no CPU time, no limit of bandwidth, and no link to the client.

--rounds   How often each node is killed, each time in a new cluster with another seed.
--seconds  The virtual time for which each cluster's latencies are sampled before that.
"""

from collections.abc import Sequence
from itertools import chain
from statistics import median, quantiles

from allsource.cli.output import echo_table
from tests.simulation.plan import MILLISECOND, SECOND
from tests.simulation.profiles import PROFILES, LoadedCluster, Profile

NODES = ("n1", "n2", "n3")
SECONDS_MIN = 0.1
COLUMNS = (
    *("simulated, in ms", "round trip", "sync"),
    *("append p50", "append p99", "read p50", "read p99", "failover p50", "failover max"),
)


def milliseconds(us: float) -> str:
    return f"{round(us / MILLISECOND, 1 if us < 10 * MILLISECOND else 0):g}"


def delay(usual_us: int, of_one_node_us: int) -> str:
    return milliseconds(usual_us) + (f" ({milliseconds(of_one_node_us)})" if of_one_node_us else "")


def p99(times: Sequence[int]) -> float:
    return quantiles(times, n=100, method="inclusive")[-1]


def measure(profile: Profile, rounds: int, seconds: float) -> list[str]:
    """A profile's row, without its name."""
    appends, reads, failovers = [], [], []
    for seed, victim in enumerate(NODES * rounds):
        cluster = LoadedCluster(profile, seed)
        cluster.sample_latencies(int(seconds * SECOND))
        appends += chain(*cluster.appends.values())
        reads += chain(*cluster.reads.values())
        failovers.append(cluster.failover(victim).took_us)
    times = (median(appends), p99(appends), median(reads), p99(reads), median(failovers), max(failovers))
    return [
        delay(profile.trip_us, profile.far_trip_us),
        delay(profile.sync_us, profile.slow_sync_us),
        *map(milliseconds, times),
    ]


async def run(rounds: int = 3, seconds: float = 1.0, only: Sequence[str] = tuple(PROFILES)) -> None:
    if rounds < 1 or seconds < SECONDS_MIN:
        raise SystemExit(f"--rounds must be at least 1, and --seconds at least {SECONDS_MIN}")
    echo_table("", COLUMNS, [[name, *measure(PROFILES[name], rounds, seconds)] for name in only])
