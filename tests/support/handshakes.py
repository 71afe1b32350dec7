"""Runs both sides of a handshake without a socket."""

from collections.abc import Callable

import pytest

from allsource.cluster.protocol import handshake_frames
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import (
    AcceptorConfig,
    AcceptorHandshake,
    DiallerConfig,
    DiallerHandshake,
    Hello,
    Welcome,
)
from tests.cluster.protocol.wire_samples import (
    NONCE_1,
    NONCE_2,
)


def frames(dial: DiallerConfig, accept: AcceptorConfig) -> list[bytes]:
    """Every payload of a handshake, in turn from the dialler and the acceptor."""
    said: list[bytes] = []
    run_handshake(dial, accept, said)
    return said


def run_handshake(
    dial: DiallerConfig, accept: AcceptorConfig, said: list[bytes] | None = None
) -> tuple[Hello, Welcome]:
    """Run the whole handshake. Raises either side's error."""
    one, other = DiallerHandshake(dial, NONCE_1), AcceptorHandshake(accept, NONCE_2)
    said = said if said is not None else []
    said.append(one.start())
    hello: Hello | None = None
    while True:
        answer, heard = other.receive(said[-1])
        said.append(answer)
        hello = heard or hello
        reply, welcome = one.receive(answer)
        if welcome is not None:
            assert reply is None
            assert hello is not None
            return hello, welcome
        assert reply is not None
        said.append(reply)


def refused(call: Callable[[], object], saying: str = "") -> str:
    """The code with which `call` is rejected. The message must contain these words."""
    with pytest.raises(ProtocolError) as caught:
        call()
    assert len(caught.value.message.split()) > 3, "a refusal is a sentence"
    assert len(caught.value.message) <= handshake_frames.MESSAGE_CHARACTERS_MAX
    assert saying in caught.value.message
    return caught.value.code
