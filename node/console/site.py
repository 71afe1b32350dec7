"""Serves the console's files, and sends browsers to them.

The files are read into memory when the node starts. A request only looks up a name in that table, so no
path can reach the file system, and an upgrade of the package cannot mix two versions in one page.
"""

import hashlib
import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

from allsource.config.schema import TlsSettings
from allsource.node.http.responses import Answer

PATH = "/ui/"
STATIC = Path(__file__).with_name("static")

CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
    ".png": "image/png",
}
"""The kinds of file that are served. `mimetypes` is not used, because its answers depend on the machine."""

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_SOURCE = re.compile(r"https?://[a-z0-9.-]+(:[0-9]+)?")
"""The origins that a policy can name. Its grammar has no IPv6 addresses and no underscores."""

_LOOPBACK = ("127.0.0.1", "[::1]", "localhost")
"""The names that people use interchangeably for a node on their own machine."""
_WILDCARDS = ("0.0.0.0", "[::]")
_DEFAULT_PORTS = {"http": 80, "https": 443}


class File(NamedTuple):
    """A file of the console."""

    body: bytes
    content_type: str
    digest: str


@cache
def read_files(directory: Path) -> Mapping[str, File]:
    """The files below a directory, by URL path. `index.html` is also the directory's own page."""
    files = {}
    for path in directory.rglob("*"):
        if path.suffix in CONTENT_TYPES and not path.name.startswith(".") and path.is_file():
            body, name = path.read_bytes(), path.relative_to(directory).as_posix()
            files[PATH + name] = File(
                body, CONTENT_TYPES[path.suffix], hashlib.sha256(body).hexdigest()[:32]
            )
    if index := files.get(f"{PATH}index.html"):
        files[PATH] = index
    return files


def schemes_of(tls: TlsSettings) -> tuple[str, ...]:
    """The URL schemes that the HTTP port accepts."""
    if tls.is_optional:
        return ("http", "https")
    return ("https",) if tls.is_on else ("http",)


def origins_of(addresses: Iterable[tuple[str, int]], schemes: tuple[str, ...]) -> frozenset[str]:
    """The origins of these hosts and HTTP ports, exactly as a browser writes them in `Origin`."""
    return frozenset(
        f"{scheme}://{name}" if port == _DEFAULT_PORTS[scheme] else f"{scheme}://{name}:{port}"
        for host, port in addresses
        for name in _names_of(host)
        for scheme in schemes
    )


def _names_of(host: str) -> tuple[str, ...]:
    try:
        name = f"[{ipaddress.IPv6Address(host).compressed}]"
    except ValueError:
        name = host.lower()
    if name in _WILDCARDS:
        return ()
    return _LOOPBACK if name in _LOOPBACK else (name,)


def content_security_policy(origins: Iterable[str]) -> str:
    """The policy of a page that may call its own node and these origins."""
    sources = ["'self'", *sorted(filter(_SOURCE.fullmatch, origins))]
    return f"{_POLICY}; connect-src {' '.join(sources)}"


class ConsoleSite:
    """The console of one node (`node.http.app.Console`). `members` returns the host and HTTP port of each
    current member, and `schemes` are those that they accept."""

    def __init__(
        self,
        members: Callable[[], Iterable[tuple[str, int]]],
        schemes: tuple[str, ...],
        directory: Path = STATIC,
    ) -> None:
        self._members = members
        self._schemes = schemes
        self._files = read_files(directory)

    def origins(self) -> frozenset[str]:
        """The origins of the current members."""
        return origins_of(self._members(), self._schemes)

    def serves(self, request: web.BaseRequest) -> bool:
        """Whether the request is for the console rather than the API."""
        if request.method not in ("GET", "HEAD"):
            return False
        path = request.rel_url.raw_path
        return path.startswith(PATH) or path == "/ui" or (path == "/" and _wants_page(request.headers))

    def respond(self, request: web.BaseRequest, prefix: str) -> web.Response:
        """A file, or the redirect to the console. `prefix` is the path that a trusted proxy has removed."""
        path = request.rel_url.raw_path
        if not path.startswith(PATH):
            # Without a reported prefix, a relative URL keeps whatever prefix the browser used.
            location = prefix + PATH if prefix else PATH.removeprefix("/")
            return Answer(status=302, headers={"Location": location, "Cache-Control": "no-store"})
        file = self._files.get(path)
        if file is None:
            raise web.HTTPNotFound
        # A 304 has the policy too: the browser replaces the cached one, which may name other members.
        headers = {
            "ETag": f'"{file.digest}"',
            "Cache-Control": "no-cache",
            "Content-Security-Policy": content_security_policy(self.origins()),
            "Cross-Origin-Resource-Policy": "same-origin",
            "Referrer-Policy": "same-origin",
        }
        cached = [
            tag.value[: len(file.digest)] for tag in request.if_none_match or ()
        ]  # a proxy adds "-gzip"
        if file.digest in cached or "*" in cached:
            return Answer(status=304, headers=headers)
        return Answer(body=file.body, headers={**headers, "Content-Type": file.content_type})


def _wants_page(headers: Mapping[str, str]) -> bool:
    """Whether a browser is opening the URL. `Accept` is not enough: Java's default names text/html."""
    return "text/html" in headers.get("Accept", "") and headers.get("User-Agent", "").startswith("Mozilla/")
