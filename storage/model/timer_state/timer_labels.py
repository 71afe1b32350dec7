"""Finds the timers that lack the labels of their append, for an erasure by label (rule 125).

A library gives a timer those labels, but a timer that was stored before 0.13 has only its own. The history
says which append has set each timer.
"""

from collections.abc import Collection, Sequence

from allsource.storage.model.entry import Place
from allsource.storage.model.timer_state.timer_history import NOWHERE, row_in
from allsource.storage.model.timer_state.timer_records import StoredTimer, StreamTimers, key_of, placed


def by_append(
    timers: StreamTimers, place: Place, *, lacking: Collection[str] = ()
) -> dict[Place, list[StoredTimer]]:
    """The pending timers by the append that has set them, except those that have the labels `lacking`.
    `place` is the record's."""
    history, found = placed(timers, place).history, dict[Place, list[StoredTimer]]()
    for timer in timers.pending:
        set_at = row_in(history, key_of(timer.name)).set_at
        if set_at != NOWHERE and not (lacking and set(lacking).issubset(timer.labels)):
            found.setdefault(set_at, []).append(timer)
    return found


def set_with(
    labels: Collection[str], timers: Sequence[StoredTimer], parts: Sequence[Collection[str]]
) -> list[StoredTimer]:
    """Those of an append's timers that belong to its events with these labels. `parts` has the labels of
    each part of their stream in the append. A timer that has the labels of another part belongs to that."""
    if not any(set(labels).issubset(part) for part in parts):
        return []
    return [timer for timer in timers if not any(set(part).issubset(timer.labels) for part in parts)]
