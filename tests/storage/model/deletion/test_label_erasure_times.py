"""The time of the last erasure by label, for each stream."""

from allsource.storage.model.appends.append import MARKS_MAX
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.label_erasures import LabelErasureTimes
from allsource.storage.model.entry import Mark
from allsource.storage.model.stream_names.namespaces import Namespace


async def test_the_times_follow_prefixes_whatever_namespace_has_them_later():
    stored = {}

    async def read(name):
        return stored.get(name, 0)

    def times():
        return LabelErasureTimes(stored.get(LABEL_ERASURE_MARK, 0), read)

    async def record(time_us, prefixes):
        marks = await times().moves(Mark(LABEL_ERASURE_MARK, time_us, 0), prefixes)
        assert len(marks) <= MARKS_MAX
        stored.update((mark.name, mark.position) for mark in marks)

    await record(1, ())
    await record(2, Namespace("shop", ("shop-",)).stream_prefixes)
    await record(3, ["shop-eu-"])
    await record(4, [f"x{number:03}-{'y' * 40}" for number in range(500)])
    expected = {"crm-1": 1, "shop-1": 2, "{shop-7}/a": 2, "schedule-shop-eu-1": 3, "sho": 3, "x001-": 4}
    assert {name: await times().within([name]) for name in expected} == expected
