"""Converts generated values with whichever release imports it. As a program, it prints the outcomes."""

import json
import sys
from random import Random

from allsource import InvalidRequest
from allsource.typed import EventTypes
from tests.typed.generated import KINDS, Draw, Generator, fields


def values(seed):
    random = Random(seed)
    for kind in [*KINDS, "pydantic"] * 6:
        cls, make = Generator(random, kind).record(kind, 2)
        types = EventTypes()
        types.register("Generated")(cls)
        for risk in (0, 0.1, 0.4) * 3:
            yield types, make(Draw(random, risk), is_root=True)


def outcome(types, value):
    """Whether the value is stored and read back whole, and its data or the error."""
    try:
        event = types.to_event(value)
    except InvalidRequest as error:
        return False, error.message
    return fields(types.to_value(event)) == fields(value), event.data.decode()


def outcomes(seed):
    return [outcome(*each) for each in values(seed)]


if __name__ == "__main__":
    print(json.dumps(outcomes(int(sys.argv[1]))))
