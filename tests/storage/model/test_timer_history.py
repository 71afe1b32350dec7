"""The packed history of a stream's timers."""

from allsource.storage.model.entry import Place
from allsource.storage.model.timer_state.timer_history import (
    HERE,
    HistoryRow,
    packed,
    placed,
    row_in,
    rows_in,
    with_rows,
)
from allsource.storage.model.timers import HISTORY_MAX


def test_a_name_is_found_only_at_the_start_of_a_row():
    first = HistoryRow(b"name one", b"name two", b"due time", Place(3, 1))
    assert row_in(packed([first]), b"name two") == HistoryRow(b"name two")
    second = HistoryRow(b"name two", ended_at=Place(4, 0), has_fired=True)
    assert row_in(packed([first, second]), b"name two") == second


def test_placing_changes_only_what_the_record_itself_did():
    rows = [HistoryRow(b"\xff" * 8, b"\xff" * 8, b"\xff" * 8, HERE), HistoryRow(b"name two", ended_at=HERE)]
    older = HistoryRow(b"an older", b"event id", b"due time", Place(255, 255), Place(256, 255))
    assert rows_in(placed(packed([older, *rows]), Place(300, 2))) == [
        older,
        rows[0]._replace(set_at=Place(300, 2)),
        rows[1]._replace(ended_at=Place(300, 2)),
    ]


def test_the_history_keeps_the_names_that_changed_last():
    rows = [HistoryRow(b"%08d" % n, ended_at=Place(n + 1, 0)) for n in range(2 * HISTORY_MAX)]
    full = packed(rows[:HISTORY_MAX])
    assert with_rows(full, rows[:1]) == (packed([*rows[1:HISTORY_MAX], rows[0]]), b"", None)
    for history, new in ((full, rows[HISTORY_MAX:]), (b"", rows)):
        assert with_rows(history, new) == (
            packed(rows[HISTORY_MAX:]),
            packed(rows[:HISTORY_MAX]),
            rows[HISTORY_MAX - 1],
        )
