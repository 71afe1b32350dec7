"""Converts a table's positions from those of the old store to those of the new one, after `allsource move`.

The group had handled all events, so it continues after the copied ones, whatever the number of partitions.
That is right only for the table that has their effects, so an older copy is refused. One transaction
converts all rows, and their generation shows that it has happened.
"""

import json

from allsource.client.consuming.options import replay_row
from allsource.client.errors import HandlerFailed
from allsource.client.read_models.driver import Driver, Statement
from allsource.client.read_models.tables import OWED, TABLE, SqlTable
from allsource.common.groups.origin import OldPartition, Origin
from allsource.storage.model.errors import HistoryChanged
from allsource.storage.model.history import common_end, lineage_of

_OF_GROUP = "(name = $1 OR substr(name, 1, $2) = $3)"
_ROWS = f"SELECT name, partition, position, lineage, generation FROM {TABLE} WHERE {_OF_GROUP}"
_ADD = f"INTO {TABLE} (name, partition, position, generation) VALUES ($1, $2, -1, 0)"
_CONVERT = f"""
UPDATE {TABLE} SET generation = $3, position = $4, lineage = $5
WHERE name = $1 AND partition = $2 AND generation < $3"""
_VOID_OTHERS = f"UPDATE {TABLE} SET generation = $4, position = -1 WHERE {_OF_GROUP} AND generation < $4"

_Rows = dict[str, tuple[int, str | None]]
"""The position and the lineage of a partition's rows, by name."""


async def convert(table: SqlTable, driver: Driver, group: str, origin: Origin) -> None:
    """Convert the group's rows, if they are from before the move. Raises `HandlerFailed` unless they have
    all that the group had committed."""
    if not 0 < await table.generation(group) < origin.generation:
        return
    names = group, len(group) + 1, f"{group}/"
    found: dict[int, _Rows] = {}
    for name, partition, position, lineage, generation in (await driver.execute(_ROWS, *names)).rows:
        if generation >= origin.generation:  # another member has just converted them
            return
        found.setdefault(partition, {})[name] = position, lineage
    for partition, old in enumerate(origin.old):
        if fault := _fault_of(group, found.get(partition, {}), old):
            raise HandlerFailed(
                f"group {group!r} was moved from another store, and its table is not the one of that time:"
                f" in the old store's partition {partition}, {fault}. Use the read model's newest copy, or"
                " call the consumer's `rebuild`",
                reason=HistoryChanged.code,
            )
    add = f"INSERT OR IGNORE {_ADD}" if driver.is_sqlite else f"INSERT {_ADD} ON CONFLICT DO NOTHING"
    statements: list[Statement] = []
    for partition, new in enumerate(origin.new):
        converted = origin.generation, new.end, json.dumps(new.lineage)
        statements += [(add, group, partition), (_CONVERT, group, partition, *converted)]
    await driver.transact([*statements, (_VOID_OTHERS, *names, origin.generation)])


def _fault_of(group: str, rows: _Rows, old: OldPartition) -> str:
    """Why the rows do not match the partition; empty if they do."""
    position, stored = rows.get(group, (0, None))
    position, seen = max(position, 0), lineage_of(json.loads(stored or "[]"))
    if position < old.committed:
        return f"it has position {position}, and the group had committed position {old.committed}"
    if position > old.end or common_end(seen, position, lineage_of(old.lineage)) != position:
        return f"it has handled an event at position {position} that the move has not copied"
    settled = {*old.discarded, rows.get(replay_row(group), (0, None))[0]}
    for name, (state, _) in rows.items():
        is_owed = state == OWED and name.startswith(f"{group}/parked/")
        if is_owed and (parked := int(name.split("/")[2])) not in settled:
            return f"it lacks the replay of the event at position {parked}"
    return ""
