"""The kinds of setting values: their syntax and their allowed range.

Each setting's type in `schema` carries one kind (`Annotated[int, Size(...)]`). The kind determines what the
loader accepts, what its error says is allowed, how `describe` prints the value, and the manual's table.

`parse` takes the text of a YAML scalar, an environment variable or a `--set`. It raises `ValueError`, whose
text is never shown; users see `allowed` instead.
"""

import ipaddress
import re
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, Protocol
from uuid import UUID

from allsource.config.addresses import is_ip_address as is_ip_address
from allsource.config.addresses import written_address as written_address
from allsource.config.connection_string import parameters_of

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
TIB = 1024 * GIB

_SIZES = {
    "B": 1,
    "KB": 1000,
    "kB": 1000,
    "KiB": KIB,
    "Ki": KIB,
    "MB": 1000**2,
    "MiB": MIB,
    "Mi": MIB,
    "GB": 1000**3,
    "GiB": GIB,
    "Gi": GIB,
    "TB": 1000**4,
    "TiB": TIB,
    "Ti": TIB,
}
_DURATIONS = {
    "ms": 1,
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60_000),
}
_HOUR, _DAY = 3_600_000, 86_400_000
_PERIODS = {
    **_DURATIONS,
    **dict.fromkeys(("h", "hour", "hours"), _HOUR),
    **dict.fromkeys(("d", "day", "days"), _DAY),
}
_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}
_SYNONYMS = {"warn": "warning", "postgresql": "postgres"}

_INTEGER = re.compile(r"0|[1-9][0-9_]{0,39}")
"""Bounded, because converting a number takes quadratic time."""
_AMOUNT = re.compile(rf"({_INTEGER.pattern})(\.[0-9]{{1,40}})?[ \xa0\u202f]?([A-Za-z]*)")
NAME_LENGTH_MAX = 64
_NAME = re.compile(rf"[A-Za-z0-9][A-Za-z0-9_.-]{{0,{NAME_LENGTH_MAX - 1}}}", re.ASCII)
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST_PATTERN = re.compile(r"\*|(\*\.)?[A-Za-z0-9._-]{1,253}", re.ASCII)
_ORIGIN = re.compile(r"(https?)://([a-z0-9._-]{1,253}|\[[0-9a-f:]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_HOST = re.compile(rf"(?=.{{1,253}}\Z){_LABEL}(?:\.{_LABEL})*\.?", re.ASCII)
"""RFC 1123, and the underscores that private networks use."""
_ALL_DIGITS = re.compile(r"[0-9.]+", re.ASCII)
_LISTEN_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[^]]*:[^]]*)\]|(?P<host>[^:]*))(?::(?P<port>.*))?")

EXAMPLE_SECRET = "change-me"
"""The prefix of the example secrets, which are public."""


class ValueKind(Protocol):
    """The syntax and range of a setting's value."""

    @property
    def allowed(self) -> str:
        """What may be written, as the end of the sentence "allowed: ..."."""
        ...

    def parse(self, text: str) -> Any:
        """Parse the text, or raise `ValueError`."""
        ...

    def show(self, value: Any) -> str:
        """Format the value as it is written in a config file."""
        ...


class _Verbatim:
    """A kind whose values are text, and are shown as they are."""

    def show(self, value: str) -> str:
        return value


@dataclass(frozen=True)
class Size:
    """A number of bytes: `16MiB`, `64KB`, `1.5GiB`, or a plain number of bytes."""

    minimum: int
    maximum: int

    @property
    def allowed(self) -> str:
        return f"a size such as 512B, 64KB or 16MiB, {_range_of(self)}"

    def parse(self, text: str) -> int:
        return _within(self, _amount(text, _SIZES))

    def show(self, value: int) -> str:
        return written_size(value)


@dataclass(frozen=True)
class SizeOrAuto(Size):
    """A `Size`, or `auto`."""

    @property
    def allowed(self) -> str:
        return f"auto, or {super().allowed}"

    def parse(self, text: str) -> int:
        return AUTO if text.lower() == "auto" else super().parse(text)

    def show(self, value: int) -> str:
        return "auto" if value == AUTO else super().show(value)


@dataclass(frozen=True)
class Duration:
    """A time in whole milliseconds: `100ms`, `1.5s` or `2m`. Only 0 needs no unit."""

    minimum: int
    maximum: int

    @property
    def allowed(self) -> str:
        return f"a duration with its unit, such as 100ms or 2s, {_range_of(self)}"

    def parse(self, text: str) -> int:
        return _within(self, _time(text, _DURATIONS))

    def show(self, value: int) -> str:
        return written_duration(value)


class Period(Duration):
    """A `Duration` that may also be given in hours or days: `12h`, `7d`."""

    @property
    def allowed(self) -> str:
        return f"a duration with its unit, such as 30s, 12h or 7d, {_range_of(self)}"

    def parse(self, text: str) -> int:
        return _within(self, _time(text, _PERIODS))

    def show(self, value: int) -> str:
        if not value or value % _HOUR:
            return written_duration(value)
        return f"{value // _HOUR}h" if value % _DAY or value == _DAY else f"{value // _DAY}d"


class PeriodOrNever(Period):
    """A `Period`, or `never`, which is 0."""

    @property
    def allowed(self) -> str:
        return f"never, or {super().allowed}"

    def parse(self, text: str) -> int:
        return 0 if text.lower() == "never" else super().parse(text)

    def show(self, value: int) -> str:
        if value % _HOUR and not value % 60_000:
            return f"{value // 60_000}m"
        return super().show(value) if value else "never"


@dataclass(frozen=True)
class Count:
    """A whole number without a unit."""

    minimum: int
    maximum: int

    @property
    def allowed(self) -> str:
        return f"a whole number from {self.minimum} to {self.maximum}"

    def parse(self, text: str) -> int:
        if not _INTEGER.fullmatch(text):
            raise ValueError(text)
        return _within(self, int(text))

    def show(self, value: int) -> str:
        return str(value)


AUTO = -1
"""The value of a setting that is `auto`."""


@dataclass(frozen=True)
class Processes:
    """A number of processes, or `auto`. 0 stands for a setting that is left out."""

    maximum: int

    @property
    def allowed(self) -> str:
        return f"auto, or 1 to {self.maximum}"

    def parse(self, text: str) -> int:
        return AUTO if text.lower() == "auto" else Count(1, self.maximum).parse(text)

    def show(self, value: int) -> str:
        return "auto" if value == AUTO else str(value or "")


@dataclass(frozen=True)
class Choice(_Verbatim):
    """One of a few words, in any case."""

    words: tuple[str, ...]

    @property
    def allowed(self) -> str:
        return f"{', '.join(self.words[:-1])} or {self.words[-1]}"

    def parse(self, text: str) -> str:
        word = _SYNONYMS.get(text.lower(), text.lower())
        if word not in self.words:
            raise ValueError(text)
        return word


class Boolean:
    """A boolean, in any case."""

    allowed = "true or false"

    def parse(self, text: str) -> bool:
        if text.lower() not in _BOOLEANS:
            raise ValueError(text)
        return _BOOLEANS[text.lower()]

    def show(self, value: bool) -> str:
        return "true" if value else "false"


class Name(_Verbatim):
    """A name that is safe as a directory name and in a log line."""

    allowed = "1 to 64 letters, digits, '-', '_' or '.', beginning with a letter or digit"

    def parse(self, text: str) -> str:
        if not _NAME.fullmatch(text):
            raise ValueError(text)
        return text


class Uuid(_Verbatim):
    """A UUID, stored in canonical form."""

    allowed = "a UUID such as 6b3f0f6e-3c0e-5d0a-9a53-0d2f6d1f2f11"

    def parse(self, text: str) -> str:
        return str(UUID(text))


class Host(_Verbatim):
    """A host name or an IP address."""

    allowed = "a host name or an IP address"

    def parse(self, text: str) -> str:
        if ":" in text or _ALL_DIGITS.fullmatch(text):
            ipaddress.ip_address(text)  # raises ValueError
        elif not _HOST.fullmatch(text):
            raise ValueError(text)
        return text


class ListenHost(_Verbatim):
    """A host to listen on. An IPv6 address may be in brackets."""

    allowed = 'a host name or an IP address without a port, such as 0.0.0.0 or "::"'

    def parse(self, text: str) -> str:
        host, port = split_listen_address(text)
        if port or not host:
            raise ValueError(text)
        return host


class ListenAddress(_Verbatim):
    """A host to listen on, a port, or both. `split_listen_address` separates them."""

    allowed = 'HOST, HOST:PORT or ":PORT", such as 0.0.0.0:7101 or "[::]:7101"'

    def parse(self, text: str) -> str:
        if not any(split_listen_address(text)):
            raise ValueError(text)
        return text


def split_listen_address(text: str) -> tuple[str, int]:
    """The host and the port of a `ListenAddress`; empty or 0 if omitted. Raises `ValueError`."""
    if is_ip_address(text):
        return text, 0
    match = _LISTEN_ADDRESS.fullmatch(text)
    if match is None:
        raise ValueError(text)
    host, port = match["ipv6"] or match["host"], match["port"]
    return host and Host().parse(host), 0 if port is None else Count(1, 65535).parse(port)


class HostNames:
    """A list of host names. `*.name` matches every subdomain of a name, and `*` matches any name."""

    allowed = "comma-separated host names, which may include `*.NAME` or `*`"

    def parse(self, text: str) -> tuple[str, ...]:
        names = tuple(name.strip() for name in text.split(",")) if text.strip() else ()
        if not all(_HOST_PATTERN.fullmatch(name) for name in names):
            raise ValueError(text)
        return names

    def show(self, value: tuple[str, ...]) -> str:
        return ", ".join(value)


class Origins:
    """A list of web origins. Each becomes the text that a browser sends in `Origin` (RFC 6454 §6.2)."""

    allowed = "comma-separated origins like `https://app.example.org:8443`, without paths or wildcards"

    def parse(self, text: str) -> tuple[str, ...]:
        return tuple(self._origin(origin.strip()) for origin in text.split(",")) if text.strip() else ()

    def _origin(self, text: str) -> str:
        match = _ORIGIN.fullmatch(text.lower())
        if match is None:
            raise ValueError(text)
        scheme, host, digits = match.groups()
        if host.startswith("["):
            host = f"[{ipaddress.IPv6Address(host[1:-1])}]"
        port = Count(1, 65535).parse(digits) if digits else _DEFAULT_PORTS[scheme]
        return f"{scheme}://{host}" if port == _DEFAULT_PORTS[scheme] else f"{scheme}://{host}:{port}"

    def show(self, value: tuple[str, ...]) -> str:
        return ", ".join(value)


class Networks:
    """A list of IP addresses and networks in CIDR notation. `*` matches any address."""

    allowed = "comma-separated IP addresses or networks like `10.0.0.0/8`, or `*`"

    def parse(self, text: str) -> tuple[str, ...]:
        networks = tuple(network.strip() for network in text.split(",")) if text.strip() else ()
        for network in networks:
            if network != "*":
                ipaddress.ip_network(network)
        return networks

    def show(self, value: tuple[str, ...]) -> str:
        return ", ".join(value)


class Directory:
    """A directory path. `~` is expanded; the loader resolves a relative path."""

    allowed = "a path"

    def parse(self, text: str) -> Path:
        if not text or "\0" in text:
            raise ValueError(text)
        try:
            return Path(text).expanduser()
        except RuntimeError as error:  # `~user` names an unknown user
            raise ValueError(text) from error

    def show(self, value: Path) -> str:
        return str(value)


class File(_Verbatim):
    """A file path. `~` is expanded; the loader resolves a relative path. `file_of` replaces `{node}` with
    the id of the node that reads the file."""

    allowed = "the path of a file, with {node} for a node's id"

    def parse(self, text: str) -> str:
        path = str(Directory().parse(text))
        if "{" in path.replace(NODE_IN_PATH, ""):
            raise ValueError(text)
        return path


NODE_IN_PATH = "{node}"


def file_of(path: str, node_id: str) -> Path:
    """The file that a `File` means for this node."""
    return Path(path.replace(NODE_IN_PATH, node_id))


@dataclass(frozen=True)
class Secret:
    """Text that is never printed. It may be kept elsewhere: `{env: NAME}` or `{file: PATH}`."""

    minimum: int
    maximum: int

    @property
    def allowed(self) -> str:
        return f"{self.minimum} to {self.maximum} characters of UTF-8, or {{env: NAME}}, or {{file: PATH}}"

    def parse(self, text: str) -> str:
        if not self.minimum <= len(text) <= self.maximum:
            raise ValueError("wrong length")
        text.encode()  # raises ValueError: an environment variable may hold any bytes
        return text

    def show(self, value: str) -> str:
        return "***" if value else ""

    def is_confidential(self, value: str) -> bool:
        """Whether the value must be hidden from other users."""
        return bool(value) and not value.startswith(EXAMPLE_SECRET)


class Dsn(Secret):
    """A PostgreSQL connection string in either of libpq's forms. It may contain a password."""

    @property
    def allowed(self) -> str:
        return (
            "postgresql://user:password@host/database (percent-encode special characters in the "
            f"password, such as %40) or host=HOST dbname=DATABASE, up to {self.maximum} characters, "
            f"or {{env: NAME}}, or {{file: PATH}}"
        )

    def parse(self, text: str) -> str:
        parameters_of(super().parse(text))
        is_url = re.match(r"[\w+]+:", text)
        if is_url and not re.fullmatch(r"[\w+]+://[^\0- ]*", text):
            raise ValueError("no slashes, or characters that would have to be escaped")
        return text

    def is_confidential(self, value: str) -> bool:
        return bool(value) and not {"password", "sslpassword"}.isdisjoint(parameters_of(value))


def dsn_host(dsn: str) -> str:
    """The first host that a `Dsn` names; empty for the local server's socket."""
    given = parameters_of(dsn) if dsn else {}
    return (given.get("hostaddr") or given.get("host", "")).partition(",")[0].lower()


def is_unspecified(host: str) -> bool:
    """Whether the host is a wildcard address: `0.0.0.0` or `::`, in any spelling."""
    return is_ip_address(host) and ipaddress.ip_address(host).is_unspecified


def is_loopback(host: str) -> bool:
    """Whether only the local machine can reach the host. False for any name but localhost."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower().removesuffix(".") == "localhost"


def written_size(value: int) -> str:
    """`16MiB` for 16777216: the largest unit that divides the number of bytes."""
    for unit in ("TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB"):
        if value >= _SIZES[unit] and value % _SIZES[unit] == 0:
            return f"{value // _SIZES[unit]}{unit}"
    return f"{value}B"


def written_duration(value: int) -> str:
    """`2s` for 2000 milliseconds, `100ms` for 100."""
    return f"{value // 1000}s" if value >= 1000 and value % 1000 == 0 else f"{value}ms"


def _time(text: str, units: dict[str, int]) -> int:
    """Like `_amount`, but a time needs its unit, because people mean seconds as often as milliseconds."""
    if (value := _amount(text, units)) and not text[-1].isalpha():
        raise ValueError(text)
    return value


def _amount(text: str, units: dict[str, int]) -> int:
    """Parse `1.5MiB` and the like into a whole number of the smallest unit (the default unit)."""
    match = _AMOUNT.fullmatch(text)
    if match is None:
        raise ValueError(text)
    whole, fraction, unit = match.groups()
    if unit not in units and (unit or fraction):
        raise ValueError(text)
    # Decimal makes 0.1s exactly 100 ms. A fraction of the smallest unit is an error.
    exact = Decimal(whole + (fraction or "")) * units.get(unit, 1)
    if exact != exact.to_integral_value():
        raise ValueError(text)
    return int(exact)


def _within(kind: Size | Duration | Count, value: int) -> int:
    if not kind.minimum <= value <= kind.maximum:
        raise ValueError(str(value))
    return value


def _range_of(kind: Size | Duration) -> str:
    return f"from {kind.show(kind.minimum)} to {kind.show(kind.maximum)}"
