"""Reads a database's groups, marks and outboxes for `allsource move`, and lists what prevents the move.

In the methods, `partitions` is the cluster's number of partitions, and `choice` is the value of `--marks`.
"""

from math import inf
from typing import NamedTuple

from allsource.cli.consumers.groups import states_of_groups
from allsource.cli.standalone import Standalone
from allsource.client import Client, Mark
from allsource.common.groups.erasure_progress import awaits_erasure
from allsource.common.groups.group_control import GroupState
from allsource.common.groups.origin import read_origin
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.groups import mark_of_group, own_table_mark, table_mark

_OUTBOX = "outbox:"
_REBUILT_MARKS = [SYSTEM_PREFIX, "import:", "allsource:", f"{_OUTBOX}at:"]
"""The prefixes of the marks that the cluster, the import and the relay set again by themselves, or that
`import_marks` copies."""


class Obstacle(NamedTuple):
    """A reason against a move, with its remedy."""

    text: str
    is_transient: bool = False
    """Whether it ends when the application finishes its work and stops."""


class Source(NamedTuple):
    """The state of a database."""

    groups: list[GroupState]
    marks: list[dict[str, Mark]]
    """For each partition, its marks by name."""
    outbox_rows: dict[str, tuple[int, bool]]
    """For each schema with an outbox of this store: its number of rows, and whether the relay has put one
    on hold."""
    outboxes: tuple[str, ...]
    """The name prefixes of the marks of those outboxes."""
    before_erasures: set[str]
    """The read models that have not reached the notice of an erasure."""
    unconverted: set[str]
    """The read models whose tables still have the positions from before an earlier move."""

    @classmethod
    async def read(cls, client: Client, store: Standalone) -> Source:
        groups = await states_of_groups(client, counting_s=inf)
        marks: list[dict[str, Mark]] = [{} for _ in range(store.partition_count)]
        for partition, mark in await store.marks(_REBUILT_MARKS, others=True):
            marks[partition][mark.name] = mark
        rows, outboxes = {}, []
        for schema, (outbox, count, has_held) in (await store.outboxes()).items():
            # An outbox belongs to this store if it has a mark here. One without an id may belong to any.
            if outbox is None or f"{_OUTBOX}{outbox}" in marks[0]:
                rows[schema] = count, has_held
                outboxes += [f"{_OUTBOX}{outbox}"] if outbox else []
        before_erasures = {group.name for group in groups if await _awaits_erasure(client, group)}
        unconverted = {group.name for group in groups if await _is_unconverted(client, group.name, marks)}
        return cls(groups, marks, rows, tuple(outboxes), before_erasures, unconverted)

    def marks_named(self, name: str) -> list[Mark]:
        """A mark in each partition, with zeros where it is not set."""
        return [marks.get(name, Mark(name, position=0, generation=0)) for marks in self.marks]

    def marks_in_question(self, partitions: int) -> set[str]:
        """The names of the marks that the user must choose to copy or drop.

        These are the application's own marks. If the number of partitions changes, no mark can be copied,
        so the user must also agree to drop the marks of outboxes in other databases. Without its marks, an
        outbox's relay may store a row again.
        """
        needing_no_choice = (_OUTBOX,) if partitions == len(self.marks) else self.outboxes
        return {
            name
            for by_name in self.marks
            for name in by_name
            # `mark_of_group("")` is the prefix of all groups' marks.
            if not name.startswith((mark_of_group(""), *needing_no_choice))
        }

    def marks_to_copy(self, partitions: int, choice: str | None) -> list[list[Mark]]:
        """For each partition, the marks to set in the cluster. Groups get new marks. An outbox that is
        empty needs only a fence, which binds it to the cluster (`allsource.outbox.binding`)."""
        copied: list[list[Mark]] = [[]]
        if partitions == len(self.marks):
            dropped = set() if choice == "copy" else self.marks_in_question(partitions)
            unneeded = mark_of_group(""), *self.outboxes
            copied = [
                [m for name, m in by_name.items() if name not in dropped and not name.startswith(unneeded)]
                for by_name in self.marks
            ]
        fences = {name for name in self.marks[0] if name.startswith(_OUTBOX) and name.count(":") == 1}
        copied[0] += [Mark(name, 0, 1) for name in fences - {mark.name for mark in copied[0]}]
        return copied

    def obstacles(self, partitions: int, choice: str | None) -> list[Obstacle]:
        """The reasons against a move that lie in the groups, outboxes and marks."""
        found = [obstacle for each in self.groups for obstacle in self._obstacles_of(each)]
        found += [
            Obstacle(
                f"{schema}.allsource_outbox has {pluralize(count, 'row')}: let the relay finish, and look"
                " for held rows with `allsource outbox list`",
                is_transient=not has_held,
            )
            for schema, (count, has_held) in self.outbox_rows.items()
            if count
        ]
        return [*found, *map(Obstacle, self._objections_to_marks(partitions, choice))]

    def _objections_to_marks(self, partitions: int, choice: str | None) -> list[str]:
        found = []
        if (names := self.marks_in_question(partitions)) and choice != "drop":
            what = f"the application has marks, such as {min(names)!r}"
            if partitions != len(self.marks):
                found.append(
                    f"{what}, which only a cluster with {len(self.marks)} partitions can take: use such a"
                    " cluster, or pass --marks drop. An outbox in another database must be empty for that"
                )
            elif choice is None:
                found.append(
                    f"{what}: pass --marks copy, or --marks drop if they hold positions, which change"
                )
        return found

    def _obstacles_of(self, group: GroupState) -> list[Obstacle]:
        """The reasons why a group cannot move. Both dictionaries map a reason to whether it applies."""
        table_marks = self.marks_named(table_mark(group.name))
        custom_marks = self.marks_named(own_table_mark(group.name))
        # A nonzero position flags a custom class of table. The flag counts only if the partition's last
        # claim has set it, and the table mark has that claim's generation.
        has_custom_table = any(
            custom.position and custom.generation == table.generation
            for table, custom in zip(table_marks, custom_marks, strict=True)
        )
        transient = {
            f"has {pluralize(len(group.members), 'running member')}: stop the workers": group.members,
            f"has {pluralize(group.lag, 'unhandled event')}: {'resume it, and ' if group.paused else ''}"
            "let a worker catch up, or delete the group. Stop `allsource serve` first, because it fires"
            " timers": group.lag,
            "has not reached the notice of an erasure: let a worker catch up, or delete the group": (
                group.name in self.before_erasures and not group.lag
            ),
        }
        lasting = {
            "has not run since it was moved here: start a worker once": group.name in self.unconverted,
            f"has {pluralize(group.parked, 'parked event')}: replay or discard each": group.parked,
            "has its own class of table, whose positions cannot be converted: delete the group, and empty"
            " its table and its read model": has_custom_table,
        }
        # A paused, stopped or failing group does not catch up by itself.
        return [
            Obstacle(
                f"group {group.name!r} {why}", is_transient=why in transient and group.status == "running"
            )
            for why, applies in (transient | lasting).items()
            if applies
        ]


async def _is_unconverted(client: Client, group: str, marks: list[dict[str, Mark]]) -> bool:
    """A member converts its table before its first claim, which raises the generation."""
    if (origin := await read_origin(client, group)) is None:
        return False
    claims = [mark.generation for by_name in marks if (mark := by_name.get(mark_of_group(group)))]
    return max(claims, default=0) <= origin.generation and await client.group(group).has_table()


async def _awaits_erasure(client: Client, group: GroupState) -> bool:
    for partition, _, position, end in group.partitions:
        rest = range(position + 1, end + 1)
        if await awaits_erasure(client, group.name, group.filter, partition, len(group.partitions), rest):
            return True
    return False
