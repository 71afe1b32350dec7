"""Checkpoints: copies of this node's store, taken while it serves.

A checkpoint contains everything that the node acknowledged before the request. For that, the commit indexes
are written first; otherwise storage gets them only with the heartbeats. That write is the only work on the
event loop. The copy is made in a thread, which holds the GIL for some milliseconds at the end
(`storage.rocksdb.checkpoint`). With many files or slow syncs it takes longer, so the node stops leading.

A client chooses a name, never a path: checkpoints are stored under `checkpoints/` in the data directory.
Their number is limited (`limits.checkpoints_max`), because each keeps old files on the disk. They are never
removed automatically. The file PURGED in each says which deleted data it does not hold (`Purged`).
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from allsource.cluster.protocol.requests import StreamPage
from allsource.config.version import VERSION
from allsource.node.admission.users import Users
from allsource.node.cut import CutParticipant
from allsource.node.reconcile.reconciler import NEWEST, map_in
from allsource.node.replica.member import ServingNode
from allsource.node.replica.scavenger import Coverage, Purged
from allsource.node.requests.internal import call
from allsource.storage.files.checkpoint import (
    CheckpointInfo,
    Cut,
    check_checkpoint_limit,
    list_checkpoints,
    place_for,
    read_checkpoint,
    remove_checkpoint,
    write_complete_from,
    write_cut,
)
from allsource.storage.files.directory import CHECKPOINTS, INCOMING, UNFINISHED
from allsource.storage.files.durable import explained, write_durably
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import (
    AllsourceError,
    CheckpointsUnsupported,
    InvalidRequest,
    NoOwner,
    NotFound,
    Overloaded,
)
from allsource.storage.pause_gate import pause_gate_of

MANY_FILES = 2000
"""Linking this many files takes a fifth of the default `suspicion_timeout`, if one link takes 50 us."""
_CHECKPOINT_SYNCS = 20
"""The syncs of a checkpoint's pause, if every column family has new data."""
_PURGED = "PURGED"


class Checkpoints:
    """Creates, lists and removes this node's checkpoints."""

    def __init__(
        self,
        storage: Storage,
        node_id: str,
        data_dir: Path,
        member: Callable[[], ServingNode | None],
        checkpoints_max: int,
    ) -> None:
        """`member` returns None until the node has joined its cluster."""
        self._storage = storage
        self._node_id = node_id
        self._data_dir = data_dir
        self._checkpoints_max = checkpoints_max
        self._member = member
        self._making = asyncio.Lock()
        self._cuts = CutParticipant(member, storage.partition_count)

    async def commit_indexes(self, *, hold: bool) -> dict[str, Any]:
        """This node's share of a consistent cut (`CutParticipant.commit_indexes`), as JSON."""
        self._check_supported()
        if (member := self._member()) is not None:
            member.tasks.scavenger.cuts.expect_cut()
        return {"node": self._node_id, "commit_indexes": await self._cuts.commit_indexes(hold=hold)}

    async def make(self, name: str, cut: Sequence[int] | None = None) -> dict[str, Any]:
        """Create a checkpoint, store the `cut` in it, and return its metadata as JSON.

        Raises as `Storage.checkpoint` does, and also `InvalidRequest` for a bad name or cut,
        `TooManyCheckpoints` and `CheckpointsUnsupported`.
        """
        self._check_supported()
        if self._making.locked():
            raise Overloaded("another checkpoint is being made; nothing was done, try again later")
        async with self._making:  # the lock also keeps the count exact
            place = await asyncio.to_thread(self._place_for, name)
            if cut is not None:
                await self._cuts.catch_up(cut)
            if (member := self._member()) is not None:
                member.driver.save_commits()
            purged, complete = self._purged(), self._complete_at(self._ends(cut))
            with (
                nullcontext()
                if member is None or cut is None
                else member.tasks.scavenger.cuts.checkpointing(cut)
            ):
                copies = member.tasks.copies if member else None
                async with copies.sender.checkpointing if copies else nullcontext():
                    await asyncio.to_thread(self._take, place, cut)
            # A replica may have received gaps while the copy was made.
            await asyncio.to_thread(write_complete_from, place, self._complete_at(complete))
            if (after := self._purged()).coverage != purged.coverage:
                purged, after = (replace(each, coverage=Coverage()) for each in (purged, after))
            both = {key: each for key, each in purged.within.items() if after.within.get(key) == each}
            purged, after = (replace(each, within=both) for each in (purged, after))
            if purged == after:  # otherwise the copy may have caught a new replica
                await asyncio.to_thread(_write_purged, place, purged)
            return self._metadata(await asyncio.to_thread(read_checkpoint, place))

    async def remove(self, name: str) -> dict[str, Any]:
        """Remove a checkpoint, and return its metadata. Raises as `remove_checkpoint` does."""
        self._check_supported()
        info = await asyncio.to_thread(remove_checkpoint, self._data_dir / CHECKPOINTS, name)
        return self._metadata(info)

    def _ends(self, cut: Sequence[int] | None) -> dict[int, int]:
        """By hosted partition, the lowest index at which a restore ends its log."""
        if (member := self._member()) is None:
            return {}
        hosted = filter(member.replica.hosts, range(self._storage.partition_count))
        return {p: member.replica.commit_index(p) if cut is None else cut[p] for p in hosted}

    def _complete_at(self, ends: Mapping[int, int]) -> dict[int, int]:
        """Those of the `ends` up to which the replica has the record of each gap that it has received."""
        member = self._member()
        return {p: end for p, end in ends.items() if member and member.replica.is_complete(p, end)}

    def _take(self, place: Path, cut: Sequence[int] | None) -> None:
        has_many_files = len(list(self._data_dir.glob("db/*"))) >= MANY_FILES
        with pause_gate_of(self._storage).pause(math.inf if has_many_files else _CHECKPOINT_SYNCS):
            self._storage.checkpoint(place)
        if cut is not None:
            try:
                write_cut(place, Cut(place.name, tuple(cut)))
            except AllsourceError:  # an error guarantees that no checkpoint is left
                remove_checkpoint(place.parent, place.name)
                raise

    def _place_for(self, name: str) -> Path:
        place = place_for(self._data_dir, name)
        check_checkpoint_limit(place.parent, self._checkpoints_max)
        return place

    async def listed(self) -> dict[str, Any]:
        """This node's checkpoints, as JSON."""
        self._check_supported()
        infos = await asyncio.to_thread(list_checkpoints, self._data_dir / CHECKPOINTS)
        return {"node": self._node_id, "checkpoints": [self._metadata(info) for info in infos]}

    async def copies(self) -> tuple[list[tuple[dict[str, Any], Purged]], list[Path]]:
        """Every copy of the store in the data directory: the checkpoints, as JSON and with what they do not
        hold, and the paths of all others, such as unfinished or unreadable checkpoints."""
        if self._storage.no_checkpoints:
            return [], []
        before = self._folders_in_use()
        checkpoints, others = await asyncio.to_thread(self._find_copies)
        return checkpoints, sorted(set(others) - before - self._folders_in_use())

    def _folders_in_use(self) -> set[Path]:
        """Those of the partitions that are being copied. The scavenger itself waits for them."""
        copies = member.tasks.copies if (member := self._member()) else None
        return {copies.sender.folder, *copies.arrivals.folders()} if copies else set()

    def _find_copies(self) -> tuple[list[tuple[dict[str, Any], Purged]], list[Path]]:
        folder = self._data_dir.absolute() / CHECKPOINTS
        with explained(folder, "read"):
            paths = set(folder.iterdir() if folder.is_dir() else ()) - {folder / "lost+found"}
            paths.update(folder.parent.glob(f".*{UNFINISHED}"), folder.parent.glob(f"{INCOMING}/[0-9]*"))
            paths.discard(folder.parent / INCOMING)
            listed = {folder / info.name: info for info in list_checkpoints(folder)}
        checkpoints = [(self._metadata(info), _read_purged(path)) for path, info in listed.items()]
        return checkpoints, sorted(paths.difference(listed))

    def _purged(self) -> Purged:
        member = self._member()
        return Purged() if member is None else member.tasks.scavenger.purged()

    def _check_supported(self) -> None:
        if why := self._storage.no_checkpoints:
            raise CheckpointsUnsupported(f"this node makes no checkpoints: {why}")

    def _metadata(self, info: CheckpointInfo) -> dict[str, Any]:
        return {
            "name": info.name,
            "node": self._node_id,
            "path": str(self._data_dir.absolute() / CHECKPOINTS / info.name),
            "taken": info.taken or None,
            "size_bytes": info.size_bytes,
        }


class ScavengeControl:
    """Serves `/v1/scavenge`: starts a scavenge of this node, and reports what still holds deleted data.
    `member` returns None until the node has joined its cluster. `within` is the key of a user's
    `ErasureScope`, or empty for the whole store."""

    def __init__(
        self,
        node_id: str,
        member: Callable[[], ServingNode | None],
        checkpoints: Checkpoints,
        users: Callable[[], Users] = Users,
    ) -> None:
        self._users = users
        self._node_id = node_id
        self._member = member
        self._checkpoints = checkpoints

    async def start(
        self, covers: int = 0, within: str = "", scope: ErasureScope | None = None
    ) -> dict[str, Any]:
        """Request a scavenge, and return the report with the number `prepared`. `covers` is the lowest such
        number of all nodes (rule 143). `scope` is needed if no user has the one of `within`."""
        member = self._serving()
        scopes = {scope, *(user.erasure_scope for user in self._users())} if within else ()
        scope = next((each for each in scopes if each and each.key == within), None)
        if within and scope is None:
            raise InvalidRequest("this node's users file differs: no user has these grants")
        with suppress(NotFound):  # the scavenge must cover the replicas that the newest map assigns here
            member.placement.reconciler.apply_map(
                map_in(await call(member.requests.service.submit, NEWEST, StreamPage))
            )
        now = member.placement.reconciler.map
        prepared = await member.tasks.scavenger.request(
            Coverage(now.copy_offset, now.version, covers), scope
        )
        return {**await self.report(within), "prepared": prepared}

    async def report(self, within: str = "") -> dict[str, Any]:
        """The scavenger's state, and the checkpoints that may hold deleted data, as JSON."""
        member = self._serving()
        scavenger, offset = member.tasks.scavenger, member.placement.reconciler.map.copy_offset
        own = scavenger.purged()

        def covered_in(copy: Purged) -> int:
            coverages = copy.coverage, copy.within.get(within, Coverage())
            counts = [each.deletions for each in coverages if each.copy_offset == offset]
            return max(counts, default=0) if copy.replica_id == own.replica_id else 0

        report = scavenger.report(within)  # first, so that the listing has every copy from before the purge
        report["covers"] = 0 if scavenger.is_held else covered_in(own)
        report["may_hold_deleted"] = scavenger.may_hold_deleted(own)
        checkpoints, others = await self._checkpoints.copies()
        if others and scavenger.may_hold_deleted(Purged()):
            strays = [f"{path} is not a complete checkpoint; remove it yourself" for path in others]
            report["problems"] = [*report["problems"], *strays]
        holding = [info for info, purged in checkpoints if scavenger.may_hold_deleted(purged)]
        copies = [(info["name"], info["path"], covered_in(purged)) for info, purged in checkpoints]
        report["copies"] = [
            {"name": name, "path": path, "covers": covers}
            for name, path, covers in (*copies, *[("", str(path), 0) for path in others])
        ]
        return {"node": self._node_id, "release": VERSION, **report, "checkpoints": holding}

    def _serving(self) -> ServingNode:
        member = self._member()
        if member is None:
            raise NoOwner("this node has not joined its cluster yet")
        return member


def _write_purged(checkpoint: Path, purged: Purged) -> None:
    with suppress(OSError):  # the checkpoint is complete without it, and counts as holding deleted data
        write_durably(checkpoint / _PURGED, msgspec.json.encode(purged) + b"\n")


def _read_purged(checkpoint: Path) -> Purged:
    try:
        return msgspec.json.decode((checkpoint / _PURGED).read_bytes(), type=Purged)
    except OSError, ValueError:
        return Purged()
