"""Retention policies and their JSON form."""

from datetime import timedelta

import pytest

from allsource.storage.model.deletion.retention import (
    POLICIES_MAX,
    RetentionPolicy,
    changed_prefixes,
    decode_policies,
    encode_policies,
    policies_in,
    policies_of,
    policy_chunks,
    policy_for,
)
from allsource.storage.model.errors import InvalidRequest


def test_the_json_form_round_trips_as_written():
    document = (
        b'{"policies":[{"prefix":"metrics-","max_age":"24h"},'
        b'{"prefix":"","max_count":1,"max_bytes":"1.5KiB","wait_for_groups":false}]}'
    )
    policies = decode_policies(document)
    assert (policies[0].age_us, policies[1].size) == (86_400_000_000, 1536)
    assert encode_policies(policies) == document
    assert policies_in(policy_chunks(policies, bytes(16))) == policies


@pytest.mark.parametrize(
    ("age", "written"),
    [(timedelta(days=30), "30d"), (timedelta(seconds=90), "90s"), (timedelta(0, 0, 1), "1ms")],
)
def test_a_timedelta_is_written_with_a_unit(age, written):
    assert RetentionPolicy("a", max_age=age) == RetentionPolicy("a", max_age=written)


@pytest.mark.parametrize(
    "policy",
    [
        "a",
        {"max_age": "1d"},
        {"prefix": "a"},
        {"prefix": None, "max_age": "1d"},
        {"prefix": "$group/", "max_age": "1d"},
        {"prefix": "a", "max_age": "1d", "maxcount": 1},
        {"prefix": "a", "max_age": "1d", "wait_for_groups": 0},
        *(
            {"prefix": "a", "max_count": 1, "max_age": bad}
            for bad in (30, "30", "0s", "-1d", "1M", "1d\n", "")
        ),
        {"prefix": "a", "max_age": timedelta(days=-1)},
        {"prefix": "a", "max_age": "9" * 19 + "d"},
        *({"prefix": "a", "max_age": "1d", "max_count": bad} for bad in (0, True, 1.0, "1")),
        *({"prefix": "a", "max_age": "1d", "max_bytes": bad} for bad in (0, False, "10", "1G", 2**63)),
    ],
)
def test_an_invalid_policy_is_refused_with_its_place(policy):
    with pytest.raises(InvalidRequest, match=r"policies\[1\]"):
        policies_of([{"prefix": "b", "max_count": 1}, policy])


@pytest.mark.parametrize(
    "document", [b"", b"[]", b"{}", b'{"policies": null}', b'{"policies": {}}', b'{"policies": [], "a": 1}']
)
def test_an_invalid_document_is_refused(document):
    with pytest.raises(InvalidRequest):
        decode_policies(document)


def test_repeated_prefixes_and_too_many_policies_are_refused():
    one = RetentionPolicy("a", max_count=1)
    for given in ([one, one], [RetentionPolicy(str(n), max_count=1) for n in range(POLICIES_MAX + 1)]):
        with pytest.raises(InvalidRequest):
            policies_of(given)


def test_the_longest_prefix_wins_and_system_streams_have_no_policy():
    every, metrics, cpu = policies = tuple(RetentionPolicy(p, max_count=1) for p in ("", "m-", "m-cpu"))
    found = [policy_for(policies, stream) for stream in ("m", "m-disk", "m-cpu-1", "$group/a", "$old")]
    assert found == [every, metrics, cpu, None, None]


def test_changed_prefixes_include_removals():
    a, b, c = (RetentionPolicy(prefix, max_count=1) for prefix in "abc")
    new = (a, RetentionPolicy("c", max_count=2), RetentionPolicy("d", max_count=1))
    assert changed_prefixes((a, b, c), new) == ["b", "c", "d"]
