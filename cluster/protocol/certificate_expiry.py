"""When the certificates that a node depends on expire, and from when the node announces that.

`cryptography` is not available on every platform, and `ssl` decodes neither a chain nor a public key. This
module therefore reads the few fields that it needs from the DER encoding (RFC 5280 §4.1). It gets only
certificates that OpenSSL has accepted. Times are seconds since 1970.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Literal, NamedTuple, get_args

NOTICE_S = 30 * 86_400
"""How long before its end a certificate is announced, unless a third of its life is shorter."""

Use = Literal["node", "issuing_ca", "peer_ca", "client_ca"]
"""The node's certificate, an intermediate or root CA in its chain, and a CA in either trust file."""
USES: tuple[Use, ...] = get_args(Use)

_VERSION, _UTC_TIME, _BMP_STRING = 0xA0, 0x17, 0x1E
_COMMON_NAME = b"\x55\x04\x03"
_TITLES = {
    "node": "the certificate",
    "issuing_ca": "the issuing CA",
    "peer_ca": "the trusted node CA",
    "client_ca": "the trusted client CA",
}
_ADVICE = {
    "node": "Renew it, for example with `allsource certs node`.",
    "issuing_ca": "Replace that CA (`allsource certs new-authority`), and renew the node's certificate.",
    "peer_ca": "Once no node or client needs it, remove it (`allsource certs drop-authority`).",
    "client_ca": "Give the clients certificates from a newer CA, then remove this one.",
}


class Expiry(NamedTuple):
    """The validity period of a certificate that a node uses."""

    use: Use
    name: str
    """The subject's common name, if it has one."""
    begin: float
    end: float
    holder: bytes
    """The subject and its public key, which stay the same when a CA's certificate is extended."""

    @property
    def is_own(self) -> bool:
        """Whether others reject this node while the certificate is invalid."""
        return self.use in ("node", "issuing_ca")

    @property
    def advice(self) -> str:
        """What to do about the expiry."""
        return _ADVICE[self.use]

    def disables_node(self, now: float) -> bool:
        """Whether this is a certificate of the node's own chain that has expired."""
        return self.is_own and self.end <= now

    def is_due(self, now: float) -> bool:
        """Whether the certificate expires soon, or has expired."""
        return self.end - now <= min(NOTICE_S, (self.end - self.begin) / 3)

    def describe(self, node_id: str, now: float) -> str:
        """A sentence that says when the certificate expires."""
        name = f" {self.name!r}" if self.name and self.use != "node" else ""
        title = f"{_TITLES[self.use]}{name} of {node_id}"
        if now < self.begin and not self.is_due(now):
            return f"{title} is not valid before {_date(self.begin)}; check this machine's clock"
        if now < self.end:
            return f"{title} expires on {_date(self.end)}"
        effect = ", so clients and peers cannot connect with TLS" if self.is_own else ""
        return f"{title} expired on {_date(self.end)}{effect}"


def expiries_of(
    chain: Sequence[bytes], peer_cas: Iterable[bytes], client_cas: Iterable[bytes]
) -> tuple[Expiry, ...]:
    """The expiries of a node's verified chain, which starts with its own certificate, and of its CAs.

    A new CA does not hide an old one, on which certificates may still depend. Only a trusted certificate
    with the same subject and key does, because it verifies the same signatures.
    """
    peers, clients = _read_all("peer_ca", sorted(peer_cas)), _read_all("client_ca", sorted(client_cas))
    found = [
        *_read_all("node", chain[:1]),
        *(_extended(issuer, peers) for issuer in _read_all("issuing_ca", chain[1:])),
        *(_extended(authority, peers) for authority in peers),
        *(_extended(authority, clients) for authority in clients),
    ]
    return tuple(dict.fromkeys(found))


def due(expiries: Sequence[Expiry], now: float) -> list[Expiry]:
    """The certificates to announce. A CA of the node's own chain is listed only as that."""
    issuers = {(expiry.holder, expiry.end) for expiry in expiries if expiry.use == "issuing_ca"}
    return [
        expiry
        for expiry in expiries
        if expiry.is_due(now) and (expiry.use != "peer_ca" or (expiry.holder, expiry.end) not in issuers)
    ]


def _extended(expiry: Expiry, trusted: Iterable[Expiry]) -> Expiry:
    """The last of the certificates that continue this one without a gap."""
    for other in sorted(trusted, key=lambda other: other.begin):
        if other.holder == expiry.holder and other.begin <= expiry.end < other.end:
            expiry = other._replace(use=expiry.use)
    return expiry


def _date(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC"


def _read_all(use: Use, certificates: Iterable[bytes]) -> list[Expiry]:
    found = []
    for certificate in certificates:
        try:
            found.append(_read(use, certificate))
        except ValueError, IndexError:
            continue  # OpenSSL loads some encodings that RFC 5280 forbids; they must not stop a node
    return found


def _read(use: Use, der: bytes) -> Expiry:
    ((_, certificate),) = _elements(der)
    (_, signed), *_ = _elements(certificate)
    fields = [content for tag, content in _elements(signed) if tag != _VERSION]
    validity, subject, key = fields[3:6]  # after the serial number, the algorithm and the issuer
    begin, end = (_seconds(tag, text.decode()) for tag, text in _elements(validity))
    return Expiry(use, _common_name(subject), begin, end, subject + key)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """The tag and the content of each element in a sequence."""
    at = 0
    while at < len(der):
        tag, size, at = der[at], der[at + 1], at + 2
        if size >= 0x80:
            digits = size - 0x80
            size, at = int.from_bytes(der[at : at + digits], "big"), at + digits
        yield tag, der[at : at + size]
        at += size


def _seconds(tag: int, text: str) -> float:
    century = "" if tag != _UTC_TIME else "19" if text >= "50" else "20"
    return datetime.strptime(century + text, "%Y%m%d%H%M%S%z").timestamp()


def _common_name(subject: bytes) -> str:
    for _, attributes in _elements(subject):
        for _, attribute in _elements(attributes):
            (_, kind), (tag, value) = _elements(attribute)
            if kind == _COMMON_NAME:
                return value.decode("utf-16-be" if tag == _BMP_STRING else "utf-8", "replace")
    return ""
