"""Namespaces in the users file: what they own, and which declarations are rejected."""

import pytest

from allsource.node.admission.file import users_in
from allsource.node.admission.users import changes
from allsource.storage.model.stream_names.namespaces import NAMESPACES_MAX, PREFIXES_MAX, Namespace
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots

SHOP = "- {namespace: shop, prefixes: [shop-, cart.], bytes: 1MiB}\n"
ORDERS = "- {name: shop, grants: [{roles: [read, consume], namespace: shop}]}\n"


def parsed(text):
    faults = []
    return users_in(text, faults), [fault.key for fault in faults]


def test_a_grant_covers_what_its_namespace_owns_wherever_that_is_declared():
    users, faults = parsed(ORDERS + SHOP + "- {namespace: s, prefixes: [shopping]}")
    shop, rights = users.namespaces.named("shop"), users.named("shop").rights
    assert (shop, faults) == (Namespace("shop", ("shop-", "cart."), 1 << 20), [])
    own = ["shop-1", "cart.1", "{shop-7}/cart"]
    own += [stream_of_snapshots(name, "kind", is_scoped=False) for name in own]
    others = ["shop", "shopping", "x-{shop-7}", "$group/shop-1", "snapshots-other"]
    for name in own + others:
        assert (users.namespaces.owning(name) == shop) == rights.read_streams.covers(name) == (name in own)
    assert rights.consume.covers("shop-mail")
    assert rights.append_streams.is_empty


@pytest.mark.parametrize(
    ("entry", "key"),
    [
        *[
            (f"{{namespace: b, prefixes: ['{prefix}']}}", "prefixes[0]")
            for prefix in ("", "b*", "$b", "{b", " b", "b" * 49, "shop-eu", "sh", "snap", "import:x")
        ],
        ("{namespace: b, prefixes: [b, bb]}", "prefixes[1]"),
        ("{namespace: b}", "prefixes"),
        ("{namespace: b, prefixes: []}", "prefixes"),
        (f"{{namespace: b, prefixes: {[f'b{n}-' for n in range(PREFIXES_MAX + 1)]}}}", "prefixes"),
        ("{namespace: b, prefixes: [b], bytes: much}", "bytes"),
        ("{namespace: b, prefixes: [b], byte: 1MiB}", "byte"),
        ("{namespace: shop, prefixes: [b]}", "namespace"),
        ("{name: u, namespace: shop}", "namespace"),
        ("{name: u, grants: [{roles: [read], namespace: none}]}", "grants[0].namespace"),
        ("{name: u, grants: [{roles: [read], namespace: }]}", "grants[0].namespace"),
        ("{name: u, grants: [{roles: [admin], namespace: shop}]}", "grants[0]"),
        ("{name: u, grants: [{roles: [read], namespace: shop, streams: [x]}]}", "grants[0]"),
    ],
)
def test_an_invalid_declaration_names_its_key(entry, key):
    assert parsed(f"{SHOP}- {entry}")[1] == [f"users[1].{key}"]


def test_the_number_of_namespaces_is_limited():
    lines = [f"- {{namespace: n{n}, prefixes: [n{n}-]}}" for n in range(NAMESPACES_MAX + 1)]
    assert parsed("\n".join(lines))[1] == [f"users[{NAMESPACES_MAX}]"]


def test_nodes_notice_and_log_a_different_quota():
    (before, _), (after, _) = parsed(SHOP), parsed(SHOP.replace("1MiB", "2MiB"))
    assert before.digest != after.digest
    assert changes(before, after) == "changed namespace shop"
