"""The factory's settings, and the errors for invalid ones."""

import subprocess
import sys
from typing import NoReturn
from unittest.mock import patch

import pytest
from eventsourcing.utils import Environment, get_topic

from allsource.eventsourcing import AllsourceFactory, AllsourceTrackingRecorder
from allsource.eventsourcing.factory import with_secret
from allsource.eventsourcing.library import InfrastructureFactoryError, OperationalError, ProgrammingError
from allsource.eventsourcing.recorders import AllsourceSnapshotRecorder
from allsource.storage.model.errors import Unavailable
from tests.pyeventsourcing.events import stored, tracking


def factory(name: str = "", **settings: str) -> AllsourceFactory:
    return AllsourceFactory(Environment(name, {"ALLSOURCE_URL": "memory://", **settings}))


@pytest.mark.parametrize(
    ("name", "settings", "says"),
    [
        ("", {"ALLSOURCE_URL": ""}, "set ALLSOURCE_URL to where the events are"),
        ("Shop", {"ALLSOURCE_URL": ""}, "set SHOP_ALLSOURCE_URL or ALLSOURCE_URL"),
        ("", {"ALLSOURCE_URL": "/var/lib/shop"}, "must begin with"),
        ("", {"ALLSOURCE_URL": "rocksdb://var"}, "three slashes"),
        ("my}shop", {}, "tag"),
    ],
)
def test_invalid_settings_are_rejected(name: str, settings: dict[str, str], says: str) -> None:
    with pytest.raises(InfrastructureFactoryError, match=says):
        factory(name, **settings)


def test_a_setting_can_apply_to_one_application() -> None:
    """The application's name is the prefix, as with all of the library's settings."""
    with pytest.raises(InfrastructureFactoryError):
        factory("Shop", SHOP_ALLSOURCE_URL="nowhere://")
    factory("Other", SHOP_ALLSOURCE_URL="nowhere://").close()


@pytest.mark.parametrize(
    ("address", "secret", "whole"),
    [
        ("allsource://a:1,b:2", "ö&? ", "allsource://a:1,b:2?secret=%C3%B6%26%3F%20"),
        ("allsource://a:1?timeout_s=2", "s", "allsource://a:1?timeout_s=2&secret=s"),
        ("allsource://a:1?secret=own", "s", "allsource://a:1?secret=own"),
        ("allsource://a:1", None, "allsource://a:1"),
        ("rocksdb:///a", "s", "rocksdb:///a"),
    ],
)
def test_the_secret_of_a_cluster(address: str, secret: str | None, whole: str) -> None:
    assert with_secret(address, secret) == whole


def test_contexts_do_not_mix() -> None:
    """An application's snapshots also leave no gaps in its sequence."""
    shop, bank = factory("Shop"), factory("Bank")
    recorder = shop.process_recorder()
    assert recorder.insert_events([stored("a", 1)], tracking=tracking("Upstream", 7)) == [1]
    shop.aggregate_recorder("snapshots").insert_events([stored("a", 1, "Snapshot")])
    assert recorder.insert_events([stored("a", 2)]) == [2]
    assert [event.topic for event in recorder.select_events("a")] == ["Tested", "Tested"]
    other = bank.process_recorder()
    assert (other.max_notification_id(), other.max_tracking_id("Upstream")) == (None, None)
    assert other.insert_events([stored("a", 1)]) == [1]
    assert shop.tracking_recorder().max_tracking_id("Upstream") == 7
    shop.close()
    bank.close()


def test_using_a_closed_application_raises() -> None:
    one = factory()
    recorder = one.application_recorder()
    one.close()
    one.close()
    with pytest.raises(OperationalError, match="this application is closed"):
        recorder.insert_events([stored("a", 1)])


def test_an_event_that_can_never_be_stored_is_a_programming_error() -> None:
    one = factory("Shop")
    recorder = one.application_recorder()
    for wrong in (stored("a", 1, "t" * 256), stored("a" * 130, 1), stored("a\n", 1)):
        with pytest.raises(ProgrammingError):
            recorder.insert_events([wrong])
    assert recorder.max_notification_id() is None
    one.close()


def test_a_recorder_of_another_kind_is_rejected() -> None:
    one = factory("", PROCESS_RECORDER_TOPIC=get_topic(AllsourceTrackingRecorder))
    with pytest.raises(InfrastructureFactoryError, match="must derive from AllsourceProcessRecorder"):
        one.process_recorder()
    one.close()


WITHOUT_THE_LIBRARY = """
import sys

class Missing:
    def find_spec(self, name, path=None, target=None):
        if name == "eventsourcing":
            raise ModuleNotFoundError("No module named 'eventsourcing'", name=name)

sys.meta_path.insert(0, Missing())
import allsource.eventsourcing
"""


@pytest.mark.process
def test_a_missing_library_error_says_what_to_install() -> None:
    run = subprocess.run(
        [sys.executable, "-c", WITHOUT_THE_LIBRARY], capture_output=True, text=True, check=False
    )
    assert "pip install 'eventsourcing>=9.5,<11'" in run.stderr.splitlines()[-1]


def test_unavailable_snapshots_do_not_prevent_saving_and_loading(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The library takes snapshots after it records an aggregate's events, and looks one up before it reads
    them."""

    async def away(*arguments: object) -> NoReturn:
        raise Unavailable("nobody leads the partition")

    shop = factory("Shop")
    recorder = shop.aggregate_recorder("snapshots")
    assert isinstance(recorder, AllsourceSnapshotRecorder)
    recorder.insert_events([stored("a", 1, "Snapshot")])
    with patch.multiple(recorder.context, insert_events=away, select_events=away):
        recorder.insert_events([stored("a", 2, "Snapshot")])
        assert recorder.select_events("a", desc=True, limit=1) == []
    assert "no snapshot was taken: nobody leads" in caplog.text
    assert "the snapshots of a cannot be read: nobody leads" in caplog.text
    assert [event.originator_version for event in recorder.select_events("a")] == [1]
    shop.close()
