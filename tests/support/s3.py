"""An S3 server on loopback with one bucket, whose failures a test chooses, and boto3's settings for it."""

import os
import threading
from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

KEY, SECRET = "test-key", "test-secret"
PAGE_ITEMS = 3
_BUCKET_OPERATIONS = {
    "list-type": "ListObjectsV2",
    "versions": "ListObjectVersions",
    "uploads": "ListMultipartUploads",
    "versioning": "GetBucketVersioning",
}


def use_endpoint(monkeypatch, endpoint, folder):
    """Lead boto3 to this endpoint alone, with made-up credentials."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": str(folder / "no-config"),
        "AWS_SHARED_CREDENTIALS_FILE": str(folder / "no-credentials"),
        "BOTO_CONFIG": str(folder / "no-config"),
    }.items():
        monkeypatch.setenv(name, value)


class Request(NamedTuple):
    operation: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes


class Response(NamedTuple):
    status: int = 200
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    sent_bytes: int | None = None
    """The connection closes after this much of the body."""


def error(status, code, message="Refused."):
    return Response(status, xml("Error", Code=code, Message=message).encode())


def xml(tag, *children, **fields):
    inner = "".join([*(f"<{name}>{value}</{name}>" for name, value in fields.items()), *children])
    return f"<{tag}>{inner}</{tag}>"


@dataclass
class Stored:
    content: bytes
    version: str = "null"
    storage_class: str = "STANDARD"
    is_readable: bool = True
    headers: dict[str, str] = field(default_factory=dict)


class FakeS3:
    """`faults` maps an operation to a function, which can replace the response. It receives the request,
    and a function that serves a request normally."""

    def __init__(self, tls=None):
        self.objects: dict[str, Stored] = {}
        self.noncurrent: list[tuple[str, Stored]] = []
        self.uploads: list[str] = []
        self.versioning = ""
        self.requests: list[Request] = []
        self.faults: dict[str, Callable[[Request, Callable[[Request], Response]], Response]] = {}
        self._versions, self._lock = count(1), threading.Lock()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.respond = self._respond
        self._server.handle_error = lambda *_: None  # a client may close its connection
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def close(self):
        self._server.shutdown()
        self._server.server_close()

    def put(self, key, content):
        self._delete(key)
        version = f"v{next(self._versions)}" if self.versioning == "Enabled" else "null"
        self.objects[key] = Stored(content, version)

    def fail(self, operation, response, times=1 << 30, key=""):
        """Give this response to the next requests for a key that contains `key`."""
        failures = count()
        self.faults[operation] = lambda request, serve: (
            response if key in request.key and next(failures) < times else serve(request)
        )

    def sent(self, operation):
        return [request for request in self.requests if request.operation == operation]

    def _respond(self, request):
        with self._lock:
            self.requests.append(request)
            serve = getattr(self, f"_{request.operation}")
            fault = self.faults.get(request.operation)
            return fault(request, serve) if fault else serve(request)

    def _delete(self, key):
        old = self.objects.pop(key, None)
        if old and (self.versioning == "Enabled" or old.version != "null"):
            self.noncurrent.append((key, old))

    def _PutObject(self, request):
        if request.headers.get("content-md5") != b64encode(md5(request.body).digest()).decode():
            return error(400, "BadDigest")
        self.put(request.key, request.body)
        return Response()

    def _HeadObject(self, request):
        return Response(headers=tuple(self.objects[request.key].headers.items()))

    def _GetObject(self, request):
        if (stored := self.objects.get(request.key)) is None:
            return error(404, "NoSuchKey")
        if not stored.is_readable:
            return error(403, "InvalidObjectState")
        content = stored.content
        headers = (("ETag", md5(content).hexdigest()), *stored.headers.items())
        if "range" not in request.headers:
            return Response(200, content, headers)
        first, _, last = request.headers["range"].removeprefix("bytes=").partition("-")
        span = f"bytes {first}-{last or len(content) - 1}/{len(content)}"
        part = content[int(first) : int(last) + 1 if last else None]
        return Response(206, part, (*headers, ("Content-Range", span)))

    def _DeleteObject(self, request):
        if version := request.query.get("versionId"):
            named = request.key, version
            self.noncurrent = [(key, old) for key, old in self.noncurrent if (key, old.version) != named]
            if request.key in self.objects and self.objects[request.key].version == version:
                del self.objects[request.key]
        else:
            self._delete(request.key)
        return Response(204)

    def _GetBucketVersioning(self, request):
        status = {"Status": self.versioning} if self.versioning else {}
        return Response(body=xml("VersioningConfiguration", **status).encode())

    def _ListObjectsV2(self, request):
        items = [
            (key, xml("Contents", Key=key, Size=len(stored.content), StorageClass=stored.storage_class))
            for key, stored in self.objects.items()
        ]
        return _page(request, items, "continuation-token", "NextContinuationToken")

    def _ListObjectVersions(self, request):
        items = [
            (f"{key}:{one.version}", xml("Version", Key=key, VersionId=one.version, Size=len(one.content)))
            for key, one in [*self.objects.items(), *self.noncurrent]
        ]
        return _page(request, items, "key-marker", "NextKeyMarker")

    def _ListMultipartUploads(self, request):
        items = [(key, xml("Upload", Key=key)) for key in self.uploads]
        return _page(request, items, "key-marker", "NextKeyMarker")


def _page(request, items, marker, next_marker):
    prefix, after = request.query["prefix"], request.query.get(marker, "")
    rest = sorted(item for item in items if item[0].startswith(prefix) and item[0] > after)
    fields = {"IsTruncated": "false"}
    if len(rest) > PAGE_ITEMS:
        fields = {"IsTruncated": "true", next_marker: rest[PAGE_ITEMS - 1][0]}
    return Response(body=xml("Result", *(text for _, text in rest[:PAGE_ITEMS]), **fields).encode())


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        url = urlsplit(self.path)
        key, query = unquote(url.path[1:].partition("/")[2]), dict(parse_qsl(url.query, True))
        operation = f"{self.command.title()}Object"
        if not key:
            (operation,) = (name for word, name in _BUCKET_OPERATIONS.items() if word in query)
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = self.rfile.read(int(headers.get("content-length", 0)))
        response = self.server.respond(Request(operation, key, query, headers, body))
        self.send_response(response.status)
        for header in (*response.headers, ("Content-Length", len(response.body))):
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body[: response.sent_bytes])
        self.close_connection = response.sent_bytes is not None

    do_HEAD = do_PUT = do_DELETE = do_GET

    def log_message(self, *_):
        pass
