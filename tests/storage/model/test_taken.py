"""The summaries of deleted events stay small, and never hide an event."""

from allsource.storage.model.deletion.taken import KINDS_MAX, UNKNOWN, Taken, after_removal, unknown


def test_the_oldest_of_too_many_types_become_unknown():
    taken = ()
    for number in range(1, 3 * KINDS_MAX):
        found = Taken(f"T{number}", number, number, number, erased=number % 3 == 0)
        taken = after_removal(taken, [found], number, deletes=False, erases=False)
        assert len(taken) <= KINDS_MAX
    for number in range(1, 3 * KINDS_MAX):
        assert any(
            each.type in (UNKNOWN, f"T{number}")
            and each.first <= number <= min(each.last, each.record)
            and each.erased == (number % 3 == 0)
            for each in taken
        )


def test_events_of_unknown_types_end_before_the_next_deleted_ones():
    earlier, _ = after_removal([unknown(3)], [Taken("T", 20, 30, 7)], 9, deletes=False, erases=False)
    assert (earlier.type, earlier.last, earlier.record) == (UNKNOWN, 19, 3)
