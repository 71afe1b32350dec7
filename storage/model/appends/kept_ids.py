"""Ids that outlast the deduplication window, so that no later import stores a row twice (rule 137).

An append with `keeps_ids` moves the mark `KEPT_IDS_MARK`. Scavenging removes the data of its deleted events
as usual, but keeps that move and the hollow parts. Only another append with `keeps_ids` meets these ids
after the window. For all other writers they count as unused.
"""

from __future__ import annotations

from collections.abc import Sequence

from allsource.storage.model.entry import Mark
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import KEPT_IDS_MARK


def keeps_ids(marks: Sequence[Mark]) -> bool:
    """Whether the ids of the append with these marks stay."""
    return bool(marks) and marks[0].name == KEPT_IDS_MARK


def keeping(stored: MarkAt | None, earlier: int = 0) -> tuple[Mark, ...]:
    """The marks of such an append, which follows the `stored` move and `earlier` further ones."""
    return (Mark(KEPT_IDS_MARK, (0 if stored is None else stored.position) + earlier + 1, 0),)
