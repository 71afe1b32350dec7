"""Pending timers beside erased and deleted events."""

from datetime import timedelta

from allsource import NewEvent, Timer


async def leave_timers(client, marker):
    """Only the timers `leaks` and `wanted` of the stream `order` were set together with erased events."""

    def timers(*names, data=0):
        return [Timer(name, timedelta(days=1), NewEvent.json("T", data)) for name in names]

    def event(data=0):
        return NewEvent.json("T", data)

    await client.append("order", event(marker), timers=timers("leaks", data=marker))
    await client.append("order", [], timers=timers("alone"))
    await client.append("order", event(marker), timers=timers("wanted"))
    await client.append("order", [event(marker), event()], timers=timers("partly"))
    await client.append("order", event(), timers=timers("later"))
    await client.append("truncated", event(), timers=timers("other"))
    await client.erase("order", [1, 2, 3])
    for stream in ("order", "truncated"):
        await client.truncate(stream, before=2)
