"""A deletion takes the ids of deleted events along only for the versions that it skips."""

import pytest

from allsource import InvalidRequest, NewEvent, TooLarge
from allsource.config.schema import Limits
from allsource.storage.model.appends.append import (
    AppendRequest,
    append_part,
    check_append,
    deletion_request,
)
from allsource.storage.model.deletion.deleted_parts import DeletedPart, Remembered
from allsource.storage.model.deletion.deletions import Deletion

SKIP = deletion_request(Deletion("delete", "s", skip_to=5), bytes(16), 1)


def part(version, events=1, types=("T",)):
    return DeletedPart(version, events, bytes([version]) * 16, types)


def check(request, *parts):
    return check_append(request._replace(remembered=Remembered(parts, 0)), Limits())


def test_parts_may_leave_versions_out_and_fill_the_last_one():
    assert len(check(SKIP, part(2), part(4, 2))) == 1


@pytest.mark.parametrize(
    ("append", "parts"),
    [
        (SKIP, [part(5, 2)]),
        (SKIP, [part(3), part(2)]),
        (SKIP, [part(1, 2), part(2)]),
        (SKIP, [part(1, types=("",))]),
        (deletion_request(Deletion("delete", "s"), bytes(16), 1), [part(1)]),
        (AppendRequest((append_part("s", NewEvent.json("T"), "any"),)), [part(1)]),
    ],
    ids=["beyond", "descending", "overlapping", "invalid type", "no skip", "no deletion"],
)
def test_other_parts_are_rejected(append, parts):
    with pytest.raises(InvalidRequest):
        check(append, *parts)


def test_the_types_count_toward_the_size_of_an_append():
    with pytest.raises(TooLarge):
        check(SKIP, part(1, types=("T" * 200,) * (Limits().append_bytes_max // 200)))
