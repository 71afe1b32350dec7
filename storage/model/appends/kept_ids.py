"""Ids that outlast the deduplication window, so that no later import stores a row twice (rule 137).

An append with `keeps_ids` is flagged in the log by advancing the mark `KEPT_IDS_MARK`.
Scavenging removes the data of its deleted events as usual, but keeps that flag, and the versions, types and
first id of each part. After the window, the ids still count as used for another append with `keeps_ids`,
but as unused for all other appends.
"""

from collections.abc import Sequence

from allsource.storage.model.entry import Mark
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import KEPT_IDS_MARK


def keeps_ids(marks: Sequence[Mark]) -> bool:
    """Whether the stored append with these marks was written with `keeps_ids`."""
    return bool(marks) and marks[0].name == KEPT_IDS_MARK


def keeping(stored: MarkAt | None, earlier: int = 0) -> tuple[Mark, ...]:
    """The marks for an append with `keeps_ids`: one move of `KEPT_IDS_MARK` to its next position. `stored`
    is that mark in the log, and `earlier` counts the preceding appends that are not in the log yet."""
    position = 0 if stored is None else stored.position
    return (Mark(KEPT_IDS_MARK, position + earlier + 1, generation=0),)
