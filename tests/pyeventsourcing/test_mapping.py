"""How the library's events appear to other readers, and how the library reads them back."""

from typing import Any
from uuid import uuid4

import pytest

from allsource.eventsourcing.library import HAS_METADATA
from allsource.eventsourcing.mapping import behind, new_event, stored_event, versions_of
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, JSON, Event, NewEvent
from tests.pyeventsourcing.events import stored

PREFIX = "{Shop}/"


def recorded(new: NewEvent, originator_id: Any = "a", version: int = 5) -> Event:
    return Event(
        f"{PREFIX}{originator_id}",
        version,
        0,
        1,
        1,
        new.id,
        new.type,
        new.data,
        new.metadata,
        new.encoding,
        1,
    )


@pytest.mark.parametrize(
    ("state", "encoding"),
    [(b'{"total": 1.50}', JSON), (b"[]", JSON), (b"", BINARY), (b"\x00\xff", BINARY), (b"{'a'}", BINARY)],
)
def test_json_state_is_stored_as_json(state: bytes, encoding: int) -> None:
    given = stored("a", 3, "shop.domain:Order.Paid", state)
    new = new_event(given)
    assert (new.type, new.data, new.encoding) == ("shop.domain:Order.Paid", state, encoding)
    event = recorded(new)
    assert event.metadata_json() == {"originator_version": 3}
    back = stored_event(event, PREFIX)
    assert (back.originator_id, back.originator_version, back.topic, back.state) == (
        "a",
        3,
        new.type,
        state,
    )


def test_ids_round_trip() -> None:
    """A string that looks like a UUID must remain a string. Version 10 has only strings."""
    id_ = uuid4()
    for given in (id_, str(id_)):
        event = recorded(new_event(stored(given, 1)), id_)
        assert stored_event(event, PREFIX).originator_id == (str(id_) if HAS_METADATA else given)


def test_each_event_has_a_unique_id() -> None:
    one = stored("a", 1)
    assert new_event(one).id != new_event(one).id


def test_a_late_event_records_the_highest_earlier_version() -> None:
    late = behind(new_event(stored("a", 3)), 7)
    assert versions_of(recorded(late)) == (3, 7)
    assert versions_of(recorded(new_event(stored("a", 3)))) == (3, 3)
    assert versions_of(recorded(NewEvent("Other", b"1", b"\xff"))) == (5, 5)


if HAS_METADATA:

    def test_metadata_and_uuid_map_to_the_stored_event() -> None:
        id_, metadata = uuid4(), {"correlation_id": "c", "é": ""}
        new = new_event(stored("a", 1, uuid=id_, metadata=metadata))
        event = recorded(new)
        assert event.uuid == id_
        assert event.metadata_json() == {**metadata, "originator_version": 1}
        back: Any = stored_event(event, PREFIX)
        assert (back.uuid, back.metadata) == (id_, metadata)
        with pytest.raises(InvalidRequest, match="must not have the keys"):
            new_event(stored("a", 1, metadata={"originator_version": "1"}))
