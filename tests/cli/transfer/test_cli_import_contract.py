"""One test for each sentence of the import's contract in docs/guarantees.md."""

import time
from datetime import timedelta
from uuid import UUID, uuid4

import pytest

from allsource import NewEvent, Timer
from allsource.cli.transfer.destination import Destination
from allsource.storage.model.errors import InvalidRequest
from tests.support.imports import NAMED, cli, event, lines, refused, remove

__all__ = ["cli"]

BY_NUMBER = (*NAMED, "--id", "no")
DATED = (*BY_NUMBER, "--time", "at")


def table(*rows, header="no,who,what,at"):
    return "\n".join([header, *rows, ""]).encode()


def days(*numbers):
    return table(*(f"{number},s,T,2024-03-{number:02}" for number in numbers))


def numbers(cli):
    return [int(data["no"]) for data in cli.data()]


def test_1_an_event_is_identified_by_its_own_id_or_by_stream_type_and_field(cli):
    own = uuid4()
    assert cli.load(lines(event(1, "own", id=str(own))))[0] == 0
    assert [UUID(bytes=each.id) for each in cli.events("own")] == [own]
    assert cli.load(table("1,s,T,a"), *BY_NUMBER)[0] == 0
    printed = cli.load(table("1,s,T,a", "1,s,U,a", "1,t,T,a", "01,s,T,a"), *BY_NUMBER)[1]
    assert printed == "3 events imported, 1 was there already\n"
    renamed = table("1,s,T,b", header="nr,who,what,at")
    assert cli.load(renamed, *NAMED, "--id", "nr", "--new-events")[1] == "1 event imported\n"


def test_2_a_derived_id_depends_on_the_row_and_the_earlier_rows_of_its_stream(start):
    def last_id(*objects):
        cluster = start()
        cluster.write(objects)
        cluster.load()
        return list(cluster.db.stream("s"))[-1].id

    same = last_id(event(1), event(2))
    assert last_id(event(1), event(9, "other"), event(2)) == same
    assert same not in (last_id(event(2)), last_id(event(1), event(3)))


@pytest.mark.parametrize("options", [NAMED, BY_NUMBER, DATED], ids=["derived", "field", "dated"])
def test_3_a_repeated_import_stores_only_what_is_missing(cli, monkeypatch, options):
    async def fail_from_the_second(self, request, **named):
        if sent:
            raise InvalidRequest("interrupted")
        sent.append(request)
        return await append(self, request, **named)

    sent, append = [], Destination.append
    with monkeypatch.context() as interrupted:
        interrupted.setattr("allsource.cli.transfer.importer.batching.APPEND_EVENTS_MAX", 2)
        interrupted.setattr(Destination, "append", fail_from_the_second)
        assert cli.load(days(1, 2, 3, 4), *options)[0] == 1
    assert 0 < len(cli.events()) < 4
    for text in (days(1, 2, 3, 4), days(1, 2, 3, 4), days(1, 2, 3, 4, 5)):
        assert cli.load(text, *options)[0] == 0
    assert numbers(cli) == [1, 2, 3, 4, 5]


def test_4_inputs_with_ids_may_overlap(cli):
    assert cli.load(days(1, 2, 4), *BY_NUMBER)[0] == 0
    assert cli.load(days(2, 3, 4, 5), *BY_NUMBER) == (0, "2 events imported, 2 were there already\n")
    assert numbers(cli) == [1, 2, 4, 3, 5]


def test_5_a_stored_event_stays_if_its_row_has_other_content(cli):
    assert cli.load(table("1,s,T,old"), *BY_NUMBER)[0] == 0
    for text in (table("1,s,T,new"), table("1,s,T,old,x", header="no,who,what,at,note")):
        assert "--skip-edited" in refused(cli, text, *BY_NUMBER)
        assert (cli.load(text, *BY_NUMBER, "--skip-edited")[0], cli.data()[0]["at"]) == (0, "old")


def test_5_an_export_is_compared_again_on_request(start):
    source, target = start(), start()
    source.add("s", 1)
    source.export()
    target.load()
    target.write([{**line, "data": 2} if "data" in line else line for line in target.lines()])
    assert "other content" in target.load("--again")
    assert target.data("s") == {1: 1}


@pytest.mark.parametrize(("options", "order"), [((), [3, 1, 2]), (("--time", "at", "--sort"), [1, 2, 3])])
def test_6_a_stream_gets_its_events_in_the_order_of_the_input_or_of_their_times(cli, options, order):
    assert cli.load(days(3, 1, 2), *BY_NUMBER, *options)[0] == 0
    assert numbers(cli) == order


def test_7_events_get_new_times_and_a_passed_time_is_rejected(cli):
    began_us = time.time_ns() // 1000
    assert cli.load(days(2), *DATED)[0] == 0
    assert "--new-times" in refused(cli, days(1), *DATED)
    assert cli.load(days(1), *BY_NUMBER)[0] == 0
    kept, new = cli.events()
    assert (f"{kept.timestamp:%F}", new.timestamp_us >= began_us) == ("2024-03-02", True)


@pytest.mark.parametrize("choice", ["--keep-times", "--new-times"])
def test_7_an_export_needs_a_choice_of_times(start, choice):
    source, target = start(), start()
    source.add("s", 1)
    source.export()
    status, printed = target.run("import", source.file)
    assert (status, choice in printed, target.state("s")) == (1, True, None)
    assert target.run("import", source.file, choice)[0] == 0
    ((original,), (copy,)) = source.db.stream("s"), target.db.stream("s")
    assert (copy.timestamp == original.timestamp) == (choice == "--keep-times")


def test_7_an_import_with_new_times_continues_without_the_choice(start):
    source, target = start(), start()
    for number, options in ((1, ["--new-times"]), (2, [])):
        source.add("s", number)
        source.export()
        assert target.run("import", source.file, *options)[0] == 0
    assert target.data("s") == {1: 1, 2: 2}


def test_8_a_file_is_read_to_its_end_first_and_a_pipe_only_with_sort(cli):
    text = days(1, 2) + b"3,s\n"
    assert "line 4" in refused(cli, text, *BY_NUMBER)
    assert (cli.pipe(text, *DATED, "--sort")[0], numbers(cli)) == (1, [])
    assert (cli.pipe(text, *BY_NUMBER)[0], numbers(cli)) == (1, [1, 2])


@pytest.mark.parametrize("removal", [("delete",), ("truncate", 3), ("erase", [1, 2])], ids=str)
def test_9_a_removed_row_with_an_id_stays_so(cli, removal):
    assert cli.load(days(1, 2, 3), *BY_NUMBER)[0] == 0
    remove(cli, *removal)
    assert cli.load(days(1, 2, 3, 4), *BY_NUMBER, "--skip-deleted")[0] == 0
    assert {each.json()["no"] for each in cli.events() if not each.erased} <= {"3", "4"}
    assert cli.data()[-1]["no"] == "4" if removal[0] != "erase" else len(cli.events()) == 4


def test_10_a_whole_export_keeps_ids_versions_deletions_timers_and_causes(start):
    source, target = start(4), start(3)
    streams = [f"s{number}" for number in range(12)]
    for stream in streams:
        source.add(stream, 1, 2)
    source.db.truncate("s0", 2)
    source.db.erase("s1", [1])
    source.db.delete("s2")
    source.db.append("s3", [], timers=[Timer("later", timedelta(days=1), NewEvent.json("Due", 1))])
    source.export()
    target.load()
    assert [target.state(each) for each in streams] == [source.state(each) for each in streams]
    assert [timer.due_us for timer in target.db.timers("s3")] == [source.db.timers("s3")[0].due_us]
    in_order = [each.stream for each in target.db.scan(ordered=True)]
    assert list(dict.fromkeys(in_order)) == [each for each in streams if each != "s2"]


def test_11_a_continued_export_follows_its_source(start):
    source, target = start(), start()
    source.db.append(
        "s", NewEvent.json("T", 1), timers=[Timer("t", timedelta(days=1), NewEvent.json("Due", 1))]
    )
    source.export()
    target.load("--skip-timers")
    assert (target.data("s"), target.db.timers("s")) == ({1: 1}, [])
    source.add("s", 2)
    source.db.truncate("s", 2)
    source.export()
    target.load()
    assert (target.state("s"), len(target.db.timers("s"))) == (source.state("s"), 1)


def test_12_a_row_that_may_be_stored_under_another_id_is_refused(cli):
    rows = [event(letter) for letter in "abcd"]
    assert cli.load(lines(*rows[:3]))[0] == 0
    assert "--new-events" in refused(cli, lines(*rows[1:]))
