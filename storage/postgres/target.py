"""What a connection string means: the servers to try, the schema, and how to connect.

asyncpg knows only some of libpq's parameters, and sends the others to the server as settings. Each
parameter is therefore passed to asyncpg, applied by `driver`, ignored, or refused by name. A parameter
is refused only if a connection without it would be less secure, or could not write.
"""

import re
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import parse_qsl, urlencode

from allsource.config.connection_string import as_url, parameters_of
from allsource.storage.model.errors import StorageFault

SCHEMA = "allsource"
SCHEMA_BYTES_MAX = 63
POOL_SIZE_MAX = 10_000

_NUMBERS = {
    "connect_timeout": 10,
    "keepalives": 1,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 0,
}
"""The numeric parameters with their defaults: seconds, but milliseconds for `tcp_user_timeout`."""
_NOT_FOR_THE_DRIVER = frozenset(
    (
        *_NUMBERS,
        "pool_size",
        *("host", "hostaddr", "target_session_attrs", "fallback_application_name", "requiressl", "ssl"),
        # These have no effect here.
        *("client_encoding", "gssdelegation", "load_balance_hosts", "sslcompression", "sslkeylogfile"),
        *("sslsni", "min_protocol_version", "max_protocol_version"),
        # These belong to SQLAlchemy and Prisma.
        *("async_fallback", "prepared_statement_cache_size", "pgbouncer"),
    )
)
_VERIFY = (
    "the driver cannot do that. To authenticate the server, write sslmode=verify-full&sslrootcert=system"
    " instead. If the provider has its own CA, replace `system` with the file of that CA's certificate"
)
_RESTRICTED = {
    "channel_binding": (("disable", "prefer"), _VERIFY),
    "gssencmode": (("disable", "prefer"), "the driver cannot encrypt with GSSAPI; use sslmode=verify-full"),
    "require_auth": ((), _VERIFY),
    "requirepeer": ((), "the driver cannot check the owner of a socket; protect the socket's directory"),
    "sslcertmode": (("allow",), "the driver sends a client certificate whenever it has one"),
    "sslcrldir": ((), "name one file of revoked certificates in sslcrl"),
    "replication": (("0", "false", "off", "no"), "allsource needs an ordinary connection"),
    "target_session_attrs": (
        ("any", "read-write", "primary", "prefer-standby"),
        "allsource needs a server that accepts writes",
    ),
}
"""Parameter -> the values that can be honoured, and the reason for refusing any other."""
_SEARCH_PATH_OPTION = re.compile(r"search[_-]path=((?:\\.|\S)*)", re.IGNORECASE)
_SSL_FLAGS = {"1": "require", "true": "require", "0": "prefer", "false": "prefer"}


class Server(NamedTuple):
    """One host of a connection string. An empty field has the driver's default."""

    host: str
    port: str


@dataclass(frozen=True, slots=True)
class Target:
    """A schema in a database. Raises `ValueError` if the URL is invalid."""

    dsn: str = field(repr=False)
    """The connection string as a URL. It can contain a password, so never print it."""
    schema: str
    parameters: dict[str, str] = field(init=False, repr=False, compare=False)
    servers: list[Server] = field(init=False, repr=False, compare=False)
    """In the order in which to try them. `driver` moves the one that worked last to the front."""

    def __post_init__(self) -> None:
        parameters = parameters_of(self.dsn)
        _check_parameters(parameters)
        object.__setattr__(self, "parameters", parameters)
        object.__setattr__(self, "servers", _servers(parameters))

    @property
    def description(self) -> str:
        """A description for messages, without the password."""
        given = self.parameters
        host = given.get("host") or given.get("hostaddr") or "the local server"
        return f"schema {self.schema!r} of {given.get('dbname', 'the default database')} at {host}"

    @property
    def wants_primary(self) -> bool:
        """Whether even a connection that only reads must skip a server that accepts no writes."""
        wanted = self.parameters.get("target_session_attrs")
        return len(self.servers) > 1 or wanted in ("read-write", "primary")

    def number(self, name: str) -> int:
        """A numeric parameter. Except for `keepalives`, zero selects the default."""
        value = int(self.parameters.get(name, _NUMBERS[name]))
        return value if value > 0 or name == "keepalives" else _NUMBERS[name]

    def for_driver(self, server: Server) -> dict[str, str]:
        """The parameters with which asyncpg connects to one server. It sends those that it does not know,
        such as `options`, to the server."""
        given = self.parameters
        passed = {k: v for k, v in given.items() if k not in _NOT_FOR_THE_DRIVER and k not in _RESTRICTED}
        passed.setdefault("application_name", given.get("fallback_application_name", "allsource"))
        if flag := given.get("ssl") or given.get("requiressl"):
            passed.setdefault("sslmode", _SSL_FLAGS.get(flag.lower(), flag))
        is_ipv6 = server.host.count(":") > 1 and not server.host.startswith(("/", "["))
        passed |= {"host": f"[{server.host}]" if is_ipv6 else server.host, "port": server.port}
        return {name: value for name, value in passed.items() if value}


def parse_target(url: str, schema: str | None = None) -> Target:
    """Parse a connection string, whose parameter `schema` overrides the argument. Without either, the
    schema is `SCHEMA`.

    Raises `StorageFault`, whose message omits the password.
    """
    try:
        address, _, query = as_url(url).partition("?")
        given = parameters_of(url)
        if schema is None:
            _check_search_path(given)
            schema = SCHEMA
        pairs = parse_qsl(query, keep_blank_values=True)
        rest = urlencode([(name, value) for name, value in pairs if name != "schema"])
        target = Target(f"{address}?{rest}" if rest else address, dict(pairs).get("schema", schema))
    except ValueError as error:
        raise StorageFault(f"the PostgreSQL connection string cannot be used: {error}") from None
    _check_schema(target.schema)
    return target


def with_schema(url: str, schema: str) -> str:
    """The same connection string, as a URL, with another schema."""
    dsn = parse_target(url, schema).dsn
    return f"{dsn}{'&' if '?' in dsn else '?'}{urlencode({'schema': schema})}"


def node_target(url: str, node_id: str) -> Target:
    """The schema of a node's log. All nodes share the configured URL, and each has its own schema."""
    shared = parse_target(url)
    _check_schema(schema := f"{shared.schema}_{node_id}")
    return Target(shared.dsn, schema)


def _check_schema(schema: str) -> None:
    if not schema or "\0" in schema or len(schema.encode()) > SCHEMA_BYTES_MAX or schema.startswith("pg_"):
        raise StorageFault(
            f"{schema!r} cannot be a schema: 1 to {SCHEMA_BYTES_MAX} bytes, not beginning with pg_"
        )


def _check_search_path(given: dict[str, str]) -> None:
    """Refuse a `search_path` that seems to select a store. Its tenants would all share the default one."""
    paths = _SEARCH_PATH_OPTION.findall(given.get("options", ""))
    paths += [value for name, value in given.items() if name.lower() == "search_path"]
    names = (name.strip("\"' \\") for name in (paths[-1] if paths else "").split(","))
    first = next((name for name in names if name not in ("", "$user", "pg_catalog", "pg_temp")), SCHEMA)
    if "schema" not in given and first not in ("public", SCHEMA):
        raise ValueError(
            f"search_path={first} does not select a store, so all such addresses would share one. Add the"
            f" parameter schema=NAME for a separate store, or schema={SCHEMA} for the shared one"
        )


def _check_parameters(given: dict[str, str]) -> None:
    for name, value in given.items():
        if name in _RESTRICTED and value not in _RESTRICTED[name][0]:
            raise ValueError(f"remove {name}={value}: {_RESTRICTED[name][1]}")
        if name in _NUMBERS and not (value.removeprefix("-").isdecimal() and int(value) < 1 << 31):
            raise ValueError(f"{name} must be a whole number")
    if "pool_size" in given and not (
        given["pool_size"].isdecimal() and 0 < int(given["pool_size"]) <= POOL_SIZE_MAX
    ):
        raise ValueError(f"pool_size must be a whole number from 1 to {POOL_SIZE_MAX}")
    verifies_name = given.get("sslmode") == "verify-full" or given.get("sslrootcert") == "system"
    if verifies_name and "hostaddr" in given and "host" in given:
        raise ValueError("remove hostaddr: the driver verifies the name that it connects to")


def _servers(given: dict[str, str]) -> list[Server]:
    hosts = (given.get("hostaddr") or given.get("host", "")).split(",")
    ports = given.get("port", "").split(",")
    if len(ports) not in (1, len(hosts)):
        raise ValueError(f"it has {len(ports)} ports for {len(hosts)} hosts")
    return [Server(host, ports[at % len(ports)]) for at, host in enumerate(hosts)]
