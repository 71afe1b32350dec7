"""A JSON append gives the same request or error whether its events become columns or are scanned."""

import json
from collections import Counter
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any
from uuid import UUID

import pytest

from allsource.config.schema import Limits
from allsource.node.http import appends, json_bodies, rawjson
from allsource.node.http.appends import EventColumns, request_of
from allsource.storage.model.errors import InvalidRequest

LIMITS = replace(Limits(), append_events_max=8, event_bytes_max=3000, append_bytes_max=6000)
ID = "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c"

VALUES = [
    *("1", "-0", "1e999", "1" * 400, "0.1234567890123456789012345678901234567890", "null", "true", "[ ]"),
    *('""', '"a:b"', '"\\u003a"', '"é😀"', '"\\ud83d\\ude00"', '"\\\\"', '"x\\",\\"data\\":1"'),
    *('{"a":1,"a":2}', '{ "data" : {"type":"T"} }', '{"a":\r\n[1, {"b":null}]}'),
]
ODD_VALUES = [
    *("NaN", "Infinity", "-Infinity", "01", "1.", "", "{", '"\\x"', '"\t"', '"\udcff"', '{"a":1,}'),
    *('"\\ud800"', '["\\udc00\\ud800"]', '"\\\\ud800"', "9" * 5000, json.dumps("[" * 400)),
    *(json.dumps("x" * size) for size in (1499, 2997, 2998, 2999)),
    *("[" * depth + "]" * depth for depth in (150, 300, 301, 600, 800, 1400, 20_000)),
]
BASE64 = ['"AAEC"', '"\\/w=="', '"/w=="', '""']
ODD_TEXTS = ["null", "1", "true", "[]", "{}", '""', '"\\ud800"', '"\\u0000"', '"a\\u003ab"', '"\\n"']
ODD = {
    "type": [*ODD_TEXTS, *(json.dumps(c * size) for c in "xé" for size in (127, 128, 171, 255, 256))],
    "id": [
        *ODD_TEXTS,
        *map(json.dumps, (ID, ID.upper(), ID.replace("-", ""), ID[:-1], f"{ID}0", f"{{{ID}}}", f"{ID}\n")),
        *map(
            json.dumps, (f"{ID[:-2]}  ", f"{ID[:-2]}--", f"{ID[:-1]}g", f"{ID[:-1]}٣", f"-{ID[:8]}{ID[9:]}")
        ),
        f'"\\u0030{ID[1:]}"',
    ],
    "data": ODD_VALUES,
    "metadata": ODD_VALUES,
    "encoding": [*ODD_TEXTS, '"json"', '"base64"', '"JSON"', '"\\u006ason"'],
    "metadata_encoding": [*ODD_TEXTS, '"json"', '"base64"'],
}
"""By key, values that are invalid or unusual."""


class Bodies:
    """Draws a body. Each choice is an odd one with the probability `odds`."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.odds = random.choice([0, 0.003, 0.01, 0.03, 0.1])
        self.spaces = random.choice([[""], [" "], ["", " ", "\n\t", "\r\n  "]])

    def is_odd(self) -> bool:
        return self.random.random() < self.odds

    def joined(self, items: list[str], brackets: str) -> str:
        return brackets[0] + ",".join(map(self.spaced, items)) + brackets[1]

    def spaced(self, text: str) -> str:
        return self.random.choice(self.spaces) + text + self.random.choice(self.spaces)

    def object(self, required: dict[str, str], **optional: str) -> str:
        random = self.random
        members = [*required.items(), *(item for item in optional.items() if random.random() < 0.4)]
        if self.is_odd():  # a duplicate, with the same value or another
            key, value = random.choice(members)
            members.append((key, random.choice([value, value, "[]", *VALUES])))
        if self.is_odd():
            members[0] = ("unknown", "1")
        random.shuffle(members)
        return self.joined([self.member(*member) for member in members], "{}")

    def member(self, key: str, value: str) -> str:
        if self.is_odd():
            value = self.random.choice(ODD.get(key, ODD_TEXTS))
        if self.is_odd():
            key = f"\\u{ord(key[0]):04x}{key[1:]}"
        return f'"{key}"{self.spaced(":")}{value}'

    def event(self) -> str:
        choice = self.random.choice
        fields = {"type": choice(['"T"', '"a:b"', '"\\u003a"', '"Größe"']), "data": choice(VALUES)}
        optional = {"id": f'"{UUID(int=self.random.getrandbits(128))}"', "metadata": choice(VALUES)}
        if self.random.random() < 0.1:
            fields |= {"data": choice(BASE64), "encoding": '"base64"'}
        if self.random.random() < 0.1:
            fields |= {"metadata": choice(BASE64), "metadata_encoding": '"base64"'}
            del optional["metadata"]
        return self.object(fields, **optional)

    def part(self, required: dict[str, str], **optional: str) -> str:
        events = [self.event() for _ in range(self.random.randint(1, 3))]
        if self.is_odd():
            events *= self.random.choice([0, 2, 9])
        timer = self.object({"name": '"t"', "delay_ms": "5", "event": self.event()}, labels='["a"]')
        optional |= {"expected_version": "3", "labels": '["a:b"]', "timers": f"[{timer}]"}
        return self.object({**required, "events": self.joined(events, "[]")}, **optional)

    def body(self, stream: str | None) -> bytes:
        fail_if = self.object({"query": self.joined([self.object({"types": '["T"]'})], "[]")}, after="1")
        if stream:
            text = self.part({}, fail_if=fail_if)
        else:
            parts = [self.part({"stream": f'"{{t}}{n}"'}) for n in range(self.random.randint(1, 2))]
            marks = self.joined([self.object({"name": '"m"', "position": "1"})], "[]")
            text = self.object({"streams": self.joined(parts, "[]")}, marks=marks, fail_if=fail_if)
        if self.is_odd():
            return self.spaced(text).encode("utf-8-sig", "replace")
        return self.spaced(text).encode(errors="surrogateescape")


def outcome(body: bytes, stream: str | None, *, may_use_columns: bool) -> tuple[str, Any]:
    """The way that the body took, and its request or its error."""
    way, ids = "refused", count()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(appends, "new_event_id", lambda: next(ids).to_bytes(16))
        if not may_use_columns:
            patch.setattr(rawjson.Decoded, "is_exact", lambda _: False)
        try:
            read = json_bodies.one_stream if stream else json_bodies.several_streams
            draft = read(body, LIMITS.append_events_max)
            way = "columns" if any(type(p.events) is EventColumns for p in draft.streams) else "scanned"
            return way, request_of(draft, LIMITS, 32, stream)
        except InvalidRequest as error:
            return f"{way}, invalid", (type(error), error.message, error.details)


@pytest.mark.parametrize("seed", range(3))
def test_both_ways_give_the_same_request_or_error(seed: int) -> None:
    random, ways = Random(seed), Counter[str]()
    for _ in range(800):
        stream = random.choice(["{t}0", None])
        body = Bodies(random).body(stream)
        way, found = outcome(body, stream, may_use_columns=True)
        assert found == outcome(body, stream, may_use_columns=False)[1], body
        if usual := json_bodies.usual(body, LIMITS.append_events_max, is_one_stream=bool(stream)):
            read = json_bodies.one_stream if stream else json_bodies.several_streams
            assert usual == read(body, LIMITS.append_events_max), body
            ways["usual"] += 1
        ways[way] += 1
    assert {"usual", "columns", "columns, invalid", "scanned", "refused, invalid"} <= set(ways), ways


@pytest.mark.parametrize("key", ODD)
@pytest.mark.parametrize("form", ['"%s":%s', ' "%s" : %s '])
def test_both_ways_agree_on_each_odd_value(key: str, form: str) -> None:
    for value in ODD[key]:
        fields = {"type": '"T"', "data": '"AAEC"', "metadata": '"AAEC"', key: value}
        event = ",".join(form % member for member in fields.items())
        text = f'{{"events":[{{"id":"{ID}","type":"T","data":1}},{{{event}}}]}}'
        body = text.encode(errors="surrogateescape")
        found, expected = (outcome(body, "s", may_use_columns=each)[1] for each in (True, False))
        assert found == expected, value


@pytest.mark.parametrize(("streams", "timers", "is_usual"), [(3, 1, True), (30, 0, False), (1, 30, False)])
def test_a_body_with_many_other_objects_is_not_usual(streams: int, timers: int, is_usual: bool) -> None:
    event = {"type": "T", "data": 1}
    part = {"stream": "s", "events": [event] * 20, "timers": [{"name": "t", "event": event}] * timers}
    body = json.dumps({"streams": [part] * streams}).encode()
    assert (json_bodies.usual(body, 10_000, is_one_stream=False) is not None) is is_usual


@pytest.mark.parametrize("layout", [{"separators": (",", ":")}, {}, {"indent": 2}, {"sort_keys": True}])
def test_usual_bodies_become_columns(layout: dict[str, Any]) -> None:
    events = [
        {"id": ID, "type": "Größe", "data": {"at": "12:00"}, "metadata": {"by": "ada"}},
        {"type": "T", "data": "AAEC", "encoding": "base64", "metadata": None},
    ]
    part = {"events": events, "expected_version": "any", "labels": ["a"]}
    for stream, value in (("s", part), (None, {"streams": [{"stream": "s", **part}]})):
        assert outcome(json.dumps(value, **layout).encode(), stream, may_use_columns=True)[0] == "columns"
