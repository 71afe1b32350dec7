"""Every field of an append counts toward a node's memory, needs its grant, and never reaches a node that
would ignore it. A new field fails here until it has a row in `FIELDS`."""

from datetime import timedelta
from typing import NamedTuple

import pytest

from allsource.client import Condition, Mark, Match, NewEvent, Timer
from allsource.node.admission.authorization import refusal
from allsource.node.admission.users import User
from allsource.node.requests.context import AppendContext
from allsource.storage.model.appends.append import (
    AppendRequest,
    StreamCheck,
    append_part,
    may_change_timers,
)
from allsource.storage.model.appends.append_fields import (
    UNDATED_US,
    cost_of,
    held_bytes,
    is_plain,
    wire_bytes,
)
from allsource.storage.model.appends.receipts import ReceiptKey
from allsource.storage.model.command_keys import COMMANDS_MAX, ROW_BYTES, CommandKeys
from allsource.storage.model.deletion.deleted_parts import DeletedPart, Remembered
from allsource.storage.model.packing import pack
from allsource.storage.model.timers import Cause, FiredTimers, Firing, cancellations_of, timers_of
from tests.node.users import grant

NAMES = [f"other-{number}".ljust(128, "x") for number in range(32)]
LARGE = NewEvent.json("T", "x" * 10_000)
PLAIN = AppendRequest((append_part("own-{t}", NewEvent.json("T"), "any"),))
WRITER = User("writer", grants=(grant("append", streams="own-*", tags="t"),))


class Field(NamedTuple):
    value: object
    """A value other than the default, and a large one if the field has no fixed size."""
    role: str | None
    """The role that `WRITER` lacks for this value."""


FIELDS = {
    "parts": Field((append_part("other", LARGE, "any", compress=False),), "append"),
    "expected_tag": Field(7, None),
    "marks": Field(tuple(Mark(name, 1, 0) for name in NAMES), "consume"),
    "partition": Field(7, None),
    "timestamp_us": Field(7, "admin"),
    "after_us": Field(7, None),
    "labels": Field((tuple(NAMES),), None),
    "condition": Field(Condition([Match(NAMES, NAMES)]), "read"),
    "checks": Field(tuple(StreamCheck(name, 1) for name in NAMES), "read"),
    "timers": Field(
        tuple(timers_of("other", [Timer(name, timedelta(1), LARGE, NAMES) for name in NAMES])), "append"
    ),
    "cancelled_timers": Field(tuple(cancellations_of("other", NAMES)), "append"),
    "firing": Field(Firing(), None),  # the service takes it from no caller
    "condition_history": Field(7, None),
    "fired_timers": Field(
        FiredTimers("other", (bytes(8),) * 1000, (bytes(8),) * 1000, 1, (), bytes(8000)), "append"
    ),
    "repeated_timers": Field(tuple(("other", name) for name in NAMES), None),
    "cause": Field(
        Cause(bytes(8), bytes(18), bytes(18), 1, before=(2**40,) * 1024, after=(2**40,) * 1024), None
    ),
    # It is valid only in a deletion that skips versions, which needs the grants.
    "remembered": Field(Remembered((DeletedPart(1, 32, bytes(16), tuple(NAMES)),) * 9, 7), None),
    "receipt": Field(ReceiptKey(7, 8, 9), None),
    "marks_history": Field(7, None),
    "keeps_ids": Field(True, None),
    "compares_data": Field(True, None),
    "own_key": Field(bytes(8), None),
    "from_handler": Field(True, None),
    "commands": Field(CommandKeys("other", bytes(ROW_BYTES * COMMANDS_MAX)), "append"),
}


def with_field(name: str) -> AppendRequest:
    return PLAIN._replace(**{name: FIELDS[name].value})


@pytest.mark.completeness
def test_every_field_has_a_row() -> None:
    assert tuple(FIELDS) == AppendRequest._fields
    assert [name for name in FIELDS if with_field(name) == PLAIN] == []


@pytest.mark.parametrize("name", FIELDS)
def test_a_request_is_charged_at_least_its_size_on_the_wire(name: str) -> None:
    request = with_field(name)
    assert AppendContext(request, 0, 0, 0, False, print).size >= len(pack(request))


@pytest.mark.parametrize("name", FIELDS)
def test_a_field_needs_its_grant(name: str) -> None:
    denied = refusal(WRITER, with_field(name))
    assert (denied and denied.details["role"]) == FIELDS[name].role


@pytest.mark.parametrize("name", FIELDS)
def test_rate_limits_and_inboxes_count_the_data_of_a_field(name: str) -> None:
    request = with_field(name)
    assert wire_bytes(request) == cost_of(request).size >= 0.8 * (len(pack(request)) - 100)


def test_only_marks_stay_undated_without_the_role_admin() -> None:
    user = User("mover", grants=(grant("append", "consume"),))
    marks = AppendRequest((), marks=(Mark("m", 1, 1),), timestamp_us=UNDATED_US)
    others = marks._replace(parts=PLAIN.parts), marks._replace(timers=FIELDS["timers"].value)
    assert refusal(user, marks) is None
    for request in (*others, marks._replace(timestamp_us=7)):
        assert refusal(user, request).details["role"] == "admin"


def test_the_names_of_many_parts_are_charged() -> None:
    request = AppendRequest(tuple(append_part(name, NewEvent.json("T"), "any") for name in NAMES))
    assert AppendContext(request, 0, 0, 0, False, print).size >= held_bytes(request) >= len(pack(request))


def test_fast_paths_serve_only_the_fields_that_they_know() -> None:
    assert [name for name in FIELDS if is_plain(with_field(name))] == [
        "parts",
        "partition",
        "after_us",
        "compares_data",
    ]
    assert not is_plain(PLAIN._replace(parts=PLAIN.parts * 2))


@pytest.mark.parametrize("name", FIELDS)
def test_the_decision_sees_each_field_that_concerns_timers(name: str) -> None:
    request = with_field(name)
    concerned = "timers", "cancelled_timers", "fired_timers", "firing", "commands"
    assert may_change_timers(request) == (name in concerned)
