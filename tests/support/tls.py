"""Certificates and raw connections for the tests of TLS."""

import asyncio
from collections.abc import Callable

import pytest

from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.transport.certificates import (
    CertificateFiles,
    NodeCertificates,
    read_contexts,
)
from allsource.cluster.transport.server import Server
from tests.cluster.certificates import CLUSTER
from tests.cluster.live import Recorder


def certificates(
    files: CertificateFiles, clock: Callable[[], float] = lambda: 0.0, node: str = ""
) -> NodeCertificates:
    """The TLS certificates of the node that the certificate names, unless another node is given."""
    return NodeCertificates(
        files, CertificateSubject(CLUSTER, "node", node or files.cert.stem), clock=clock
    )


def forged(monkeypatch: pytest.MonkeyPatch, files: CertificateFiles) -> NodeCertificates:
    """A node that presents any certificate, even one with which a real node would not start."""
    with monkeypatch.context() as patch:
        patch.setattr(NodeCertificates, "_read", lambda self: read_contexts(self._files))
        return certificates(files)


def rejection_reason(told: Recorder) -> str | None:
    return next((news[2] for news in told.news if news[0] == "refused"), None)


async def connect_raw(server: Server) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", server.port)
