"""`scripts/torture`: members join, leave and are replaced at random, while others are killed, paused and
cut off, or stay away until the cluster has replaced their replicas.

The nodes are real processes, each in its own network namespace (`tests.network`; needs Linux and root). The
drill's writers write to every partition throughout. At the end all faults are healed. Within a stated time,
each partition must be hosted and led as the cluster map specifies, and accept writes. Then the drill's
checker reads back every replica and compares it with the writers' results: nothing may be lost, duplicated,
reordered or stale.

Other writers truncate, delete and erase their own streams throughout, and the nodes scavenge
(`deletions`). No read may return what they removed, and after `allsource scavenge --wait` no file may hold
it.

At even intervals the cluster is checkpointed under load, checked in the same way, and stopped. A new
cluster of three to five nodes is restored from the checkpoints, and the same streams continue there
(`restores`).

Last, the steps and the oracle of the lifecycle test (`tests.lifecycle`) run on real processes, with
consumer groups, retention, backups and exports.

The script stays within what a cluster can tolerate: it destroys a disk only while all other replicas are
healthy. Nodes also restart on empty directories, even two at once, and no command replaces them. Their old
directories are kept, and return at each stage of the replacement.
"""

import argparse
import asyncio
import random
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import ceil
from pathlib import Path
from uuid import uuid4

from allsource.cli.drill.checks import Fault, Log, judge
from allsource.cli.drill.history import ACKNOWLEDGED, Attempt, History
from allsource.cli.drill.readback import read_back
from allsource.cli.drill.writers import Clock, Writers
from allsource.cli.numbers import percentile
from allsource.cli.targets import connect
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.printable import ranges
from tests.lifecycle import run as lifecycle
from tests.network.cluster import LanCluster, write_lan_config
from tests.network.lan import Lan, own_network
from tests.torture.deletions import Deleter, judge_deletions, judge_files, judge_returned
from tests.torture.restores import Backup, judge_restore, surviving
from tests.torture.steps import EMPTYINGS, LOSSES, MEMBERS_MIN, REASSIGN_AFTER_S, Steps

NODES, FOUNDERS = 6, 4
PATIENCE_S = 90.0
MINUTES_PER_RESTORE = 3
MINUTES_PER_LIFECYCLE = 10
WRITERS_PAUSE_S = 0.4
"""The pause of each of the 128 writers. An hour produces a million events for `verify` and the checker."""
DELETERS, DELETED = 8, "deleted-"
"""How many writers remove events, and the prefix of their streams."""
WINDOW = "15s"
"""The deduplication window: longer than any fault, and short enough for gaps to appear."""


class Torture:
    """One run: a cluster, and then each cluster that is restored from the one before."""

    def __init__(self, directory: Path, lan: Lan, seed: int, first: Sequence[str] = ()) -> None:
        """`first` names the steps that precede the random ones."""
        self._first = list(first)
        self.complaints: list[str] = []
        self._directory = directory
        self._lan = lan
        self._chance = random.Random(seed)
        self._clock = Clock()
        self._done: Counter[str] = Counter()
        self._waits: list[float] = []
        self._compared = 0
        self._settled_s = 0.0
        self._checkpoints: list[Path] = []
        self._backup: Backup | None = None
        self._removed: set[bytes] = set()
        """The markers whose removal was acknowledged before a backup began, or in the last cluster."""

    async def run(self, minutes: float, restores: int) -> None:
        """The restores divide the time evenly. All of them take place, however slow the steps are."""
        for number in range(restores + 1):
            folder = self._directory / f"cluster-{number}"
            folder.mkdir()
            config = write_lan_config(
                folder,
                self._lan,
                cluster_name="torture",
                cluster_id=str(uuid4()),
                secret="torture-secret",
                reassign_after=f"{REASSIGN_AFTER_S}s",
                storage={"copy_bytes_min": 0},
                scavenge={"deduplication_window": WINDOW},
            )
            async with LanCluster(config, self._lan) as cluster:
                until = 60 * minutes * (number + 1) / (restores + 1)
                await self._torture(cluster, until, is_last=number == restores)
            if self.complaints:
                break
        steps = ", ".join(f"{name} {n}" for name, n in self._done.most_common())
        print(
            f"{self._done.total()} steps ({steps}); {self._done['restore']} restores; {len(self._waits)} "
            f"acknowledged, p50 {1000 * percentile(self._waits, 50):.0f} p99 "
            f"{1000 * percentile(self._waits, 99):.0f} ms; settled {self._settled_s:.1f} s after the last; "
            f"{self._compared} copies compared; {len(self._removed)} events removed"
        )

    async def _torture(self, cluster: LanCluster, until: float, *, is_last: bool) -> None:
        """Run one cluster from bootstrap to the final check. Unless it `is_last`, it leaves a backup."""
        steps = Steps(cluster, self._lan, self._chance)
        inherited = await self._found(cluster, steps)
        async with connect(cluster.settings) as client:
            writers = Writers(
                client,
                partitions=cluster.settings.partitions,
                run="torture",
                seed=self._chance.randrange(1 << 30),
                clock=self._clock,
                pause_s=WRITERS_PAUSE_S,
            )
            writers.start()
            deleters = [
                Deleter(
                    client,
                    f"{DELETED}{self._done['restore']}-{number}",
                    random.Random(self._chance.random()),
                    self._clock,
                )
                for number in range(DELETERS)
            ]
            deleting = asyncio.gather(*[deleter.run() for deleter in deleters])
            await writers.all_accept(-1.0, PATIENCE_S)
            if self._backup is not None:  # new replicas replay the old cluster's configurations
                await steps.join()
                self._note("join", steps)
            while self._first:
                self._note(await steps.take_one(self._first.pop(0)), steps)
            self._note(await steps.take_one(), steps)  # at least one, however late it is
            while self._clock() < until:
                self._note(await steps.take_one(), steps)
            await steps.make_well()
            await self._search_files(steps, deleters)
            began = self._clock()
            if not is_last:
                self._checkpoints = await steps.checkpoint()
                self._note("checkpoint", steps)
            self._settled_s = await steps.make_well()
            if silent := await writers.all_accept(writers.now(), PATIENCE_S):
                self.complaints.append(f"made well, and no writes in partitions {ranges(silent)}")
            await writers.stop()
            for deleter in deleters:
                deleter.stopping = True
            await asyncio.wait_for(deleting, PATIENCE_S)
        attempts = writers.history.attempts
        self._waits += [one.ended - one.started for one in attempts if one.outcome == ACKNOWLEDGED]
        history, logs = History([*inherited, *attempts]), await self._read_back(cluster)
        self._complain(judge(history, logs))
        self._complain(judge_deletions(deleters, logs))
        self._removed |= {m for one in deleters for m, at in one.removed.items() if is_last or at < began}
        self._backup = Backup(began, history, _undeleted(logs))

    async def _search_files(self, steps: Steps, deleters: Sequence[Deleter]) -> None:
        removed = {marker: at for deleter in deleters for marker, at in deleter.removed.items()}
        files = await steps.scavenged_files()
        live = [marker for deleter in deleters for marker in deleter.live.values() if marker]
        self._complain(judge_files(removed, live, files))
        self._note("search", steps)

    async def _found(self, cluster: LanCluster, steps: Steps) -> list[Attempt]:
        """Start the cluster, from the backup if there is one. Returns the history that it continues."""
        if self._backup is None:
            await steps.found(FOUNDERS)
            return []
        await steps.found(self._chance.randrange(MEMBERS_MIN, NODES), self._checkpoints)
        self._note("restore", steps)
        logs = await self._read_back(cluster)
        self._complain(judge_restore(self._backup, _undeleted(logs)))
        return list(surviving(self._backup, logs))

    async def _read_back(self, cluster: LanCluster) -> Mapping[int, Log]:
        for node_id in cluster.present:
            await cluster.caught_up(node_id)
        copies = await read_back(cluster)
        self._compared += copies.compared
        self._complain(copies.faults)
        self._complain(judge_returned(self._removed, copies.logs))
        return copies.logs

    def _note(self, name: str, steps: Steps) -> None:
        self._done[name] += 1
        print(f"{self._clock():7.1f} s  {name:<18} members {', '.join(steps.members)}", flush=True)

    def _complain(self, faults: Iterable[Fault]) -> None:
        self.complaints += [f"{fault.kind}: {fault.detail}" for fault in faults]


def _undeleted(logs: Mapping[int, Log]) -> Mapping[int, Log]:
    """The events of the streams from which nothing is removed. Only they form a prefix after a restore."""
    return {p: [e for e in log if not e.stream.startswith((DELETED, DELETIONS))] for p, log in logs.items()}


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/torture", description=__doc__.split("\n\n")[0])
    parser.add_argument("--minutes", type=float, default=60.0, help="how long (default: 60)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument(
        "--restores",
        type=int,
        help=f"how many (default: one for every {MINUTES_PER_RESTORE} minutes begun)",
    )
    parser.add_argument(
        "--lifecycles",
        type=int,
        help="how many seeds of the lifecycle test follow"
        f" (default: one for every {MINUTES_PER_LIFECYCLE} minutes begun)",
    )
    parser.add_argument("--losses", action="store_true", help="begin with each way to lose a node")
    parser.add_argument("--empty-disks", action="store_true", help="begin with each way to empty a disk")
    options = parser.parse_args()
    first = [*(LOSSES if options.losses else ()), *(EMPTYINGS if options.empty_disks else ())]
    lifecycles = (
        ceil(options.minutes / MINUTES_PER_LIFECYCLE) if options.lifecycles is None else options.lifecycles
    )
    restores = ceil(options.minutes / MINUTES_PER_RESTORE) if options.restores is None else options.restores
    if min(restores, lifecycles) < 0:
        parser.error("--restores and --lifecycles must be 0 or more")
    print(f"seed {options.seed}", flush=True)
    own_network()
    directory = Path(tempfile.mkdtemp(prefix="allsource-torture-"))
    with Lan([f"n{number}" for number in range(1, NODES + 1)]) as lan:
        torture = Torture(directory, lan, options.seed, first)
        asyncio.run(torture.run(options.minutes, restores))
    complaints = torture.complaints
    if complaints:
        print(f"data and logs are kept in {directory}")
    else:
        shutil.rmtree(directory)
    for seed in range(options.seed, options.seed + lifecycles):  # on the loopback of the own network
        outcome = lifecycle.run(seed, processes=True)
        print(f"lifecycle seed {seed}: {len(outcome.calls)} steps", flush=True)
        if outcome.failure:
            complaints.append(outcome.report("scripts/lifecycle --processes"))
    for line in complaints[:50]:
        print("FAILED: " + line)
    print("all held" if not complaints else f"{len(complaints)} complaints")
    return int(bool(complaints))


if __name__ == "__main__":
    sys.exit(main())
