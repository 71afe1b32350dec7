"""The content and the maximum size of an `$audit` event."""

import json

from allsource.node.audit.trail import AuditRecord, fitting

FACTS = {"who": "ada", "address": "10.0.0.7", "what": "remove n3", "result": "done"}


def test_an_event_says_who_did_what_where_and_when() -> None:
    event = AuditRecord("ActDone", "n1", 1_800_000_000_000_001, FACTS).event()
    assert event.type == "ActDone"
    assert json.loads(event.data) == {"at": "2027-01-15T08:00:00.000001Z", "node": "n1", **FACTS}


def test_an_event_counts_the_records_dropped_before_it() -> None:
    assert json.loads(AuditRecord("ActDone", "n1", 0, {}, missing=7).event().data)["missing"] == 7


def test_untrusted_text_is_truncated_and_safe_for_a_terminal() -> None:
    long = {
        key: character * 10_000 for key, character in zip("abcdef", '"\\é\x1b\u202e\ud800', strict=True)
    }
    data = AuditRecord("TurnedAway", "n" * 64, 0, fitting(long), missing=10**9).event().data
    assert len(data) <= 4096
    assert "\x1b" not in json.loads(data)["d"]
    assert json.loads(data)["d"].startswith("\\u001b")
