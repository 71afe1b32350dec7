"""A handler before and after each kind of change that a deployment can make to its output.

    python changes.py ADDRESS SECRET PREFIX before|after

The later version also records causes. It handles one event for each change, in the group
`PREFIXgroup`, and prints the outcomes as JSON.
"""

import asyncio
import json
import sys
from contextlib import nullcontext
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from uuid import uuid5

import allsource
from allsource import Client, EventIdConflict, NewEvent, Timer
from allsource.typed import Aggregate, EventTypes, Typed

CHANGES = (
    "causation",
    "context",
    "typed_metadata",
    "added_metadata",
    "changed_metadata",
    "added_label",
    "changed_label",
    "type",
    "schema_version",
    "write_version",
    "field_order",
    "added_field",
    "set_of_texts",
    "set_of_numbers",
    "command",
    "timer",
    "timer_data",
    "timer_alone_unchanged",
    "timer_alone_with_cause",
    "timer_alone_data",
    "timer_alone_in_context",
)


@dataclass(frozen=True)
class Count:
    events: int = 0

    def after(self, event):
        return Count(self.events + 1)


def schema(change, is_after):
    """The registry, and the value that the handler appends."""
    types, applied = EventTypes(), change if is_after else ""
    fields = {"amount": (int, 5), "currency": (str, "EUR")}
    if change == "set_of_texts":
        fields["items"] = frozenset[str], frozenset("abcdefghijklmnop")
    if change == "set_of_numbers":
        fields["items"] = frozenset[int], frozenset((8, 1, 100))
    if applied in ("field_order", "command", "timer_data", "timer_alone_data"):
        fields = dict(reversed(fields.items()))
    if applied == "added_field":
        fields["note"] = str, ""
    cls = make_dataclass("Billed", [(name, *field) for name, field in fields.items()], frozen=True)
    if applied == "type":
        types.register("Invoiced")(cls)
        types.upcast("Billed", 1, to=("Invoiced", 1))(dict)
    elif change == "schema_version":
        types.register("Billed", version=3 if is_after else 2)(cls)
        for version in (1, 2) if is_after else (1,):
            types.upcast("Billed", version)(dict)
    elif applied == "write_version":
        types.register("Billed", version=2, write_version=1)(cls)
        types.upcast("Billed", 1)(dict)
        types.downcast("Billed", 2)(dict)
    else:
        types.register("Billed")(cls)
    return types, cls()


async def append_output(client, event, change, side):
    types, value = schema(change, side == "after")
    stream, first_id = f"out-{event.stream}", uuid5(event.uuid, "output")
    events = Typed(client, types, metadata=(lambda: {"side": side}) if change == "typed_metadata" else None)
    if change == "command":
        return await Aggregate(events, Count, Count.after).update(stream, lambda _: value, key="1")
    timers = []
    if change.startswith("timer"):
        timers.append(Timer("due", timedelta(days=1), types.to_event(value, id=uuid5(event.uuid, "due"))))
        note = NewEvent.json("Noted", id=first_id)
        output = [] if change.startswith("timer_alone") else note
    else:
        output = types.to_event(
            value, dict.fromkeys(own(change, "metadata", side), "1") or None, id=first_id
        )
    block = nullcontext()
    if change.endswith("context"):
        block = allsource.context(metadata={"side": side}, labels=[side])
    elif change in ("timer_alone_unchanged", "timer_alone_data"):
        block = allsource.context(inherit=False)  # no cause
    with block:
        return await events.append(stream, output, labels=own(change, "label", side), timers=timers)


def own(change, kind, side):
    """The metadata keys or labels that the handler passes to the append itself."""
    return [side] if change == f"changed_{kind}" or (change, side) == (f"added_{kind}", "after") else []


async def handle_all(address, secret, prefix, side):
    outcomes = {}
    async with Client(address, secret=secret, timeout_s=180, causation=side == "after") as client:

        @client.consumer(prefix + "group", prefix=prefix)
        async def handle(event, context):
            change = event.stream.removeprefix(prefix)
            try:
                result = await append_output(client, event, change, side)
                outcomes[change] = "duplicate" if result.duplicate else "stored"
            except EventIdConflict:
                outcomes[change] = "conflict"
            if len(outcomes) == len(CHANGES):
                handle.stop()

        await handle.run()
    return outcomes


if __name__ == "__main__":
    print(json.dumps(asyncio.run(handle_all(*sys.argv[1:]))))
