"""The syntax of PostgreSQL connection strings: URLs, and libpq's `key=value` form.

The scheme of a URL may name a driver, as SQLAlchemy's do (`postgresql+psycopg://`). The message of a
`ValueError` never quotes the text, which may contain a password. `storage.postgres.target` gives the
parameters their meaning.
"""

import re
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode

_SCHEME = re.compile(r"postgres(?:ql)?(?:\+\w+)?:", re.IGNORECASE)
_URL = re.compile(r"[^:]*:(?://(?:([^/?]*)@)?([^/?]*))?/?([^?]*)(?:\?(.*))?", re.DOTALL)
_ADDRESS = re.compile(r"(?:\[([^\]]+)\]|([^:\[\]]*))(?::(.*))?")
_KEY = re.compile(r"\s*([\w.]+)\s*=\s*")
_PAIR = re.compile(_KEY.pattern + r"(?:'((?:[^'\\]|\\.)*)'|(?!')((?:[^\s\\]|\\.)*))", re.DOTALL)


def unwrapped(address: Any) -> Any:
    """The text of a URL object of SQLAlchemy or pydantic, with its password. Other values pass."""
    if hasattr(address, "render_as_string"):
        return address.render_as_string(hide_password=False)
    return str(address) if hasattr(address, "unicode_string") else address


def is_connection_string(text: str) -> bool:
    """Whether the text begins like a connection string of either form."""
    return bool(_SCHEME.match(text) or _KEY.match(text))


def as_url(text: str) -> str:
    """The equivalent `postgresql:` URL. Raises `ValueError`."""
    text = text.strip()
    if scheme := _SCHEME.match(text):
        if "#" in text:
            raise ValueError("it has a #; in a name or a password it is written %23")
        return f"postgresql:{text[scheme.end() :]}"
    if not _KEY.match(text):
        raise ValueError("write postgresql://user:password@host/database, or host=HOST dbname=DATABASE")
    pairs, at = [], 0
    while at < len(text):
        if (pair := _PAIR.match(text, at)) is None:
            raise ValueError("write key=value, and put a value with spaces in single quotes")
        pairs.append((pair[1], re.sub(r"\\(.)", r"\1", pair[2] or pair[3] or "")))
        at = pair.end()
    return f"postgresql://?{urlencode(pairs, quote_via=quote)}"


def parameters_of(text: str) -> dict[str, str]:
    """The parameters that have a value, by libpq's names. `host` and `port` are lists with commas.

    As in libpq, the query of a URL overrides its other parts. Raises `ValueError`.
    """
    parts = _URL.fullmatch(as_url(text))
    assert parts is not None
    login, addresses, database, query = parts.groups("")
    if re.search(":.*@|@.*/", database):  # messages name the database
        raise ValueError("its login is misplaced; put // before it, and in a password write / as %2F")
    user, _, password = login.partition(":")
    hosts, ports = zip(*map(_host_and_port, addresses.split(",")), strict=True)
    parameters = {"user": user, "password": password, "dbname": database}
    parameters |= {"host": ",".join(hosts), "port": ",".join(ports) if any(ports) else ""}
    parameters = {name: unquote(value) for name, value in parameters.items()}
    if not all("=" in pair for pair in query.split("&") if pair):
        raise ValueError("a parameter has no value; write ?name=value&name=value")
    parameters |= {"dbname" if name == "database" else name: value for name, value in parse_qsl(query)}
    for port in filter(None, parameters["port"].split(",")):
        if not (port.isdecimal() and 0 < int(port) < 1 << 16):
            raise ValueError("a port is not a number from 1 to 65535; in a password, write / as %2F")
    return {name: value for name, value in parameters.items() if value}


def _host_and_port(address: str) -> tuple[str, str]:
    if (match := _ADDRESS.fullmatch(address)) is None:
        raise ValueError("a host is invalid; write an IPv6 address as [::1]")
    return match[1] or match[2], match[3] or ""
