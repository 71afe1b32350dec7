"""Names of nodes and users in certificates."""

import pytest

from allsource.cluster.protocol.certificate_names import (
    CertificateSubject,
    ProvenIdentities,
    read_certified,
    shown_in,
)


@pytest.mark.parametrize(
    "one", [CertificateSubject("shop", "node", "n1"), CertificateSubject("my.shop", "user", "order-desk_2")]
)
def test_a_name_round_trips(one: CertificateSubject) -> None:
    assert read_certified(one.uri) == one


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "https://shop/node/n1",
        "allsource://shop/admin/n1",
        "allsource://shop/node/",
        "allsource://shop/node/n1/x",
        "allsource://shop/node/n1\n",
        "allsource://shop/node/*",
        "allsource:///node/n1",
    ],
)
def test_another_uri_is_not_a_name(uri: str) -> None:
    assert read_certified(uri) is None


def test_a_name_is_valid_only_in_its_cluster_and_within_the_role_of_its_ca() -> None:
    uris = [
        "https://example.org",
        "allsource://shop/node/n1",
        "allsource://shop/user/ada",
        "allsource://x/node/n2",
    ]
    assert shown_in(uris, "shop", for_nodes=True, for_users=True) == ProvenIdentities(
        frozenset({"n1"}), frozenset({"ada"})
    )
    assert shown_in(uris, "shop", for_nodes=False, for_users=True) == ProvenIdentities(
        users=frozenset({"ada"})
    )
    assert shown_in(uris, "shop", for_nodes=True, for_users=False) == ProvenIdentities(frozenset({"n1"}))
