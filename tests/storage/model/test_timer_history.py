"""The packed history of a stream's timers."""

from allsource.storage.model.entry import Place
from allsource.storage.model.timer_state.timer_history import (
    HERE,
    Life,
    life_in,
    lives_in,
    packed,
    placed,
    with_lives,
)
from allsource.storage.model.timers import HISTORY_MAX


def test_a_name_is_found_only_at_the_start_of_a_row():
    first = Life(b"name one", b"name two", b"due time", Place(3, 1))
    assert life_in(packed([first]), b"name two") == Life(b"name two")
    second = Life(b"name two", ended_at=Place(4, 0), has_fired=True)
    assert life_in(packed([first, second]), b"name two") == second


def test_placing_changes_only_what_the_record_itself_did():
    lives = [Life(b"\xff" * 8, b"\xff" * 8, b"\xff" * 8, HERE), Life(b"name two", ended_at=HERE)]
    older = Life(b"an older", b"event id", b"due time", Place(255, 255), Place(256, 255))
    assert lives_in(placed(packed([older, *lives]), Place(300, 2))) == [
        older,
        lives[0]._replace(set_at=Place(300, 2)),
        lives[1]._replace(ended_at=Place(300, 2)),
    ]


def test_the_history_keeps_the_names_that_changed_last():
    lives = [Life(b"%08d" % n, ended_at=Place(n + 1, 0)) for n in range(2 * HISTORY_MAX)]
    full = packed(lives[:HISTORY_MAX])
    assert with_lives(full, lives[:1]) == (packed([*lives[1:HISTORY_MAX], lives[0]]), b"", None)
    for history, new in ((full, lives[HISTORY_MAX:]), (b"", lives)):
        assert with_lives(history, new) == (
            packed(lives[HISTORY_MAX:]),
            packed(lives[:HISTORY_MAX]),
            lives[HISTORY_MAX - 1],
        )
