"""Access tokens: parsing and authentication."""

from collections.abc import Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.cluster.protocol.certificate_names import ProvenIdentities
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import (
    AcceptorConfig,
    AcceptorHandshake,
    DiallerConfig,
    DiallerHandshake,
    Hello,
)
from allsource.cluster.protocol.handshake_frames import NONCE_BYTES, ProofBody, Transcript
from allsource.cluster.protocol.payload import unpack
from allsource.cluster.protocol.user_proof import CERTIFICATE, TOKENS_MAX, AccessToken, read_access_token
from tests.cluster.protocol.wire_samples import CLIENT_SECRET, NONCE_1, NONCE_2, SECRET, acceptor
from tests.support.handshakes import frames, refused

NAMES = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", fullmatch=True)

OLD, NEW = AccessToken("orders", b"a" * 32), AccessToken("orders", b"b" * 32)
ADA = AccessToken("ada", b"c" * 32)


class FakeUsers:
    """A node's users: `orders` during a token rotation, `ada`, and `billing` by certificate."""

    def __init__(self) -> None:
        self.digests = {"orders": [OLD.digest, NEW.digest], "ada": [ADA.digest], "billing": []}

    def digests_of(self, user: str) -> Sequence[str]:
        return self.digests.get(user, ())

    def is_certified(self, user: str) -> bool:
        return user == "billing"

    def is_confirmed(self) -> bool:
        return True


def acceptor_with_users(**changes: Any) -> AcceptorConfig:
    return acceptor(users=FakeUsers(), **changes)


def authenticate(secret: str, accept: AcceptorConfig, certified: str = "") -> Hello:
    """The identity that the node gives a client with this secret. Raises either side's error."""
    one, other = (
        DiallerHandshake(DiallerConfig.client(secret), NONCE_1),
        AcceptorHandshake(accept, NONCE_2),
    )
    other.shown = ProvenIdentities(users=frozenset([certified] if certified else []))
    proof, _ = one.receive(other.receive(one.start())[0])
    assert proof is not None
    welcome, hello = other.receive(proof)
    assert one.receive(welcome).welcome is not None
    assert hello is not None
    return hello


# -- the text


@given(NAMES, st.binary(min_size=32, max_size=32))
def test_a_token_round_trips_through_its_text(user: str, secret: bytes) -> None:
    token = AccessToken(user, secret)
    assert read_access_token(token.text) == token
    assert quote(token.text, safe="") == token.text, "it stands in URLs as it is"
    assert len(token.text) == len(f"allsource-{user}-") + 43


@pytest.mark.parametrize(
    "text",
    [
        "",
        CLIENT_SECRET,
        OLD.text[:-1],
        OLD.text + "A",
        OLD.text + "\n",
        OLD.text.replace("allsource", "ALLSOURCE"),
        OLD.text.replace("orders", "-orders"),
        OLD.text.replace("orders", "örders"),
        OLD.text[:-1] + "F",  # the same bytes, with trailing bits
        "allsource--" + 43 * "A",
    ],
)
def test_other_text_is_not_a_token(text: str) -> None:
    assert read_access_token(text) is None


def test_the_digest_matches_sha256sum() -> None:
    """`printf %s TOKEN | sha256sum`"""
    assert OLD.text == "allsource-orders-YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE"
    assert OLD.digest == "3de58269bbb509098d1439220186ce3795d1c8d2a1697a8fb7b17941fb3503e0"


# authentication


@pytest.mark.parametrize("token", [OLD, NEW, ADA])
def test_a_token_authenticates_its_user(token: AccessToken) -> None:
    hello = authenticate(token.text, acceptor_with_users())
    assert (hello.role, hello.user, hello.credential) == ("client", token.user, token.digest)
    assert token.digest not in repr(hello)


def test_the_client_secret_authenticates_no_user() -> None:
    hello = authenticate(CLIENT_SECRET, acceptor_with_users())
    assert (hello.user, hello.credential) == ("", "")


UNKNOWN_CLIENTS = {
    "another secret": AccessToken("orders", b"x" * 32).text,
    "another one's": AccessToken("ada", OLD.secret).text,
    "nobody of that name": AccessToken("nobody", b"x" * 32).text,
    "a user without tokens": AccessToken("billing", b"x" * 32).text,
    "the key of nobody": "x" * 20,
}


@pytest.mark.parametrize("secret", UNKNOWN_CLIENTS.values(), ids=UNKNOWN_CLIENTS)
def test_all_wrong_credentials_get_the_same_error(secret: str) -> None:
    with pytest.raises(ProtocolError) as caught:
        authenticate(secret, acceptor_with_users())
    with pytest.raises(ProtocolError) as usual:
        authenticate("quite another key", acceptor())
    assert (caught.value.code, caught.value.message) == ("wrong_secret", usual.value.message)


def test_an_unknown_user_costs_as_many_macs_as_a_known_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Timing must not reveal which users exist."""
    mac, made = Transcript._mac, []

    def counted(said: Transcript, *what: Any) -> bytes:
        made.append(what)
        return mac(said, *what)

    monkeypatch.setattr(Transcript, "_mac", counted)
    costs = {}
    for name in ("orders", "ada", "billing", "nobody"):
        made.clear()
        refused(partial(authenticate, AccessToken(name, b"x" * 32).text, acceptor_with_users()))
        costs[name] = len(made)
    assert len(set(costs.values())) == 1, costs
    assert costs["ada"] <= 2 + TOKENS_MAX + 2, "the dialler's two, the tokens', the nodes' keys"


def test_the_users_file_is_not_enough_to_authenticate() -> None:
    """A stored digest yields valid MACs, but does not authenticate."""
    digest = OLD.digest
    for secret in (b"x" * 32, bytes.fromhex(digest)):
        thief = DiallerConfig(digest, DiallerConfig.client("x").identity, "client")
        one = DiallerHandshake(thief, NONCE_1)
        other = AcceptorHandshake(acceptor_with_users(), NONCE_2)
        challenge, _ = other.receive(one.start())
        one._transcript.add(challenge)
        masked = AccessToken("orders", secret).masked(one._transcript.mask(digest))
        proof = one._transcript.seal(digest, ProofBody("", "orders", masked).listed())
        assert refused(partial(other.receive, proof)) == "wrong_secret"


def test_the_cluster_secret_authenticates_no_user() -> None:
    """The cluster secret fills in for a user's missing tokens, to equalize the work."""
    one, other = (
        DiallerHandshake(DiallerConfig.client(SECRET), NONCE_1),
        AcceptorHandshake(acceptor_with_users(), NONCE_2),
    )
    challenge, _ = other.receive(one.start())
    one._transcript.add(challenge)
    for masked in (b"", b"x" * 32):
        proof = one._transcript.seal(SECRET, ProofBody("", "billing", masked).listed())
        assert refused(partial(other.receive, proof)) == "wrong_secret"


def test_the_token_is_never_sent() -> None:
    said = frames(DiallerConfig.client(OLD.text), acceptor_with_users())
    again = _said_with(DiallerConfig.client(OLD.text), b"n" * NONCE_BYTES)
    for part in (OLD.secret, OLD.text.encode(), OLD.digest.encode(), bytes.fromhex(OLD.digest)):
        assert part not in b"".join([*said, *again])
    assert said[2][-32:] != again[2][-32:], "the mask is another one in each connection"


def _said_with(dial: DiallerConfig, nonce: bytes) -> list[bytes]:
    one, other = DiallerHandshake(dial, nonce), AcceptorHandshake(acceptor_with_users(), NONCE_2)
    challenge, _ = other.receive(one.start())
    proof, _ = one.receive(challenge)
    assert proof is not None
    return [one.start(), challenge, proof]


def test_a_server_that_does_not_know_the_user_is_rejected() -> None:
    """An impostor at a node's address cannot pose as the node to a user."""
    one = DiallerHandshake(DiallerConfig.client(OLD.text), NONCE_1)
    one.receive(AcceptorHandshake(acceptor_with_users(), NONCE_2).receive(one.start())[0])
    forged = Transcript()
    assert refused(lambda: one.receive(forged.seal(CLIENT_SECRET, (4, "c", "n", 1, {}, {})))) == (
        "wrong_secret"
    )


def test_a_node_without_users_rejects_tokens_like_any_wrong_secret() -> None:
    assert refused(partial(authenticate, OLD.text, acceptor())) == "wrong_secret"


# -- certificates


def test_a_certificate_authenticates_its_user_without_a_token() -> None:
    hello = authenticate("", acceptor_with_users(), certified="billing")
    assert (hello.user, hello.credential) == ("billing", CERTIFICATE)


@pytest.mark.parametrize("certified", ["", "orders", "nobody"])
def test_a_client_without_credentials_is_rejected(certified: str) -> None:
    """`orders` has tokens, and no certificate authenticates it."""
    assert refused(partial(authenticate, "", acceptor_with_users(), certified)) == "wrong_secret"


def test_a_secret_or_token_takes_precedence_over_a_certificate() -> None:
    assert authenticate(CLIENT_SECRET, acceptor_with_users(), certified="billing").user == ""
    assert authenticate(ADA.text, acceptor_with_users(), certified="billing").user == "ada"


def test_the_handshake_of_a_client_without_a_token_is_unchanged() -> None:
    """Nodes of the previous version must understand it."""
    _, _, proof, *_ = frames(DiallerConfig.client(CLIENT_SECRET, name="me"), acceptor_with_users())
    assert unpack(unpack(proof)[2]) == [3, "me"]
