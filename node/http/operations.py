"""Declares a route on its handler. The router, the checks of roles and query parameters, and the OpenAPI
document all derive from that one declaration.

A handler is a method with an `Operation` as its decorator. The first paragraph of its docstring is the
operation's summary, and the rest is its description. The request schema comes from the type that decodes
the body, and the response schema from the type that the handler returns. Errors are listed by class.

`tests/node/http/test_openapi.py` sends the examples to a new node in the order of the routes, so a later
example reads what an earlier one has appended.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple

from aiohttp import web
from aiohttp.typedefs import Handler

from allsource.node.admission.grants import Role
from allsource.node.http.bodies import UnsupportedBody
from allsource.node.http.schemas import Schema
from allsource.storage.model.errors import (
    AllsourceError,
    DiskFull,
    NoMajority,
    NoOwner,
    QueueFull,
    ShuttingDown,
    TimestampAhead,
    TooLarge,
    Unavailable,
)

Errors = tuple[type[AllsourceError], ...]

QUERY_METHOD = "QUERY"
"""A `GET` whose body has further query parameters."""

WITH_BODY: Errors = (TooLarge, UnsupportedBody)
"""The errors of a request that has a body."""
NEEDS_LEADER: Errors = (Unavailable, NoOwner, NoMajority, ShuttingDown)
"""The errors of a request that needs a partition's leader."""
APPENDS: Errors = (*NEEDS_LEADER, QueueFull, DiskFull)
ORDERED_APPENDS: Errors = (*APPENDS, TimestampAhead)
"""The errors of an append that follows the caller's clock."""


class Parameter(NamedTuple):
    """A part of the URL, or a header."""

    name: str
    place: Literal["path", "query", "header"]
    about: str
    schema: Schema
    example: Any = None
    """None: none is shown."""
    is_required: bool = False
    """Whether a query parameter must be given."""

    @property
    def is_list(self) -> bool:
        """Whether it may be given several times."""
        return self.schema.get("type") == "array"


_NO_TIMEOUT = Parameter("timeout", "query", "Accepted and ignored.", {"type": "string"})


class Returns(NamedTuple):
    """A response that the handler returns. It raises the others as errors."""

    about: str
    shape: Any
    """The type of its body (`shapes`), or its media type if that is text."""
    example: Any = None
    is_page: bool = False
    """Whether its events are available as CloudEvents."""
    etag: str = ""
    """Describes its `ETag`, if it can have one."""


@dataclass(frozen=True)
class Operation:
    """One route. As a decorator, it makes a method that route's handler."""

    route: str
    """`METHOD /path`."""
    name: str
    """The `operationId`, which code generators use as a function name."""
    responses: Mapping[int, Returns]
    errors: Errors = ()
    """Besides those that any request can get, and those that `body` and `is_signed` imply."""
    parameters: tuple[Parameter, ...] = ()
    """A route under `/v1` rejects any other query parameter but `timeout`."""
    body: Any = None
    """The type that decodes the request body."""
    example: Any = None
    """An example body. With the example `parameters`, it yields the example response."""
    note: str = ""
    """Ends the description. It is for a sentence that several routes share."""
    role: Role | None = None
    """The required role. None: any user may call the route, subject to the grants for the request."""
    serves_namespaces: bool = False
    """Whether the user of a namespace may call it without the role, and then gets that namespace's part."""
    is_public: bool = False
    """Whether the route needs no authentication."""
    takes_cloud_events: bool = False
    """Whether the body may also be CloudEvents."""
    delivers_events: bool = False
    """Whether the response has events, but is not a page."""
    takes_clock: bool = False
    """Whether the route appends, but reports `TimestampAhead` within a successful response."""
    is_signed: bool = False
    """Whether the request must be signed with the cluster secret."""
    signed_bytes_max: int = 0
    """The limit for a signed body, if the usual one is too small."""
    requires_body: bool = True
    """False if the `body` may be left out."""
    allows_head: bool = True
    """Whether a `GET` route also serves `HEAD`."""
    is_remembered: bool = True
    """Whether a node keeps the response to a write for later copies (`repeats`). False for a frequent
    request that recognizes its copies itself."""
    summary: str = ""
    description: str = ""

    def __call__[H: Callable[..., object]](self, handler: H) -> H:
        """Attach this operation to the handler, completed with the texts of its docstring."""
        summary, _, description = (handler.__doc__ or "").partition("\n\n")
        ignores_timeout = self.is_versioned and "timeout" not in self.query_parameters
        vars(handler)["operation"] = replace(
            self,
            summary=" ".join(summary.split()).removesuffix("."),
            description=" ".join([*description.split(), *self.note.split()]),
            parameters=(*self.parameters, _NO_TIMEOUT) if ignores_timeout else self.parameters,
        )
        return handler

    @property
    def is_versioned(self) -> bool:
        """Whether the route is under `/v1`. The others are for tools, which may add parameters."""
        return " /v1" in self.route

    @property
    def takes_key(self) -> bool:
        """Whether the route may change something, and so takes an `Idempotency-Key`."""
        return not self.route.startswith("GET ")

    @property
    def takes_query_body(self) -> bool:
        """Whether the route's filters can outgrow a URL, so that it also serves the method `QUERY`."""
        return not self.takes_key and any(each.is_list for each in self.query_parameters.values())

    @property
    def has_clock(self) -> bool:
        """Whether the route appends or reads events, and so takes and returns the caller's clock."""
        has_page = any(returns.is_page for returns in self.responses.values())
        return TimestampAhead in self.errors or has_page or self.delivers_events or self.takes_clock

    @cached_property
    def query_parameters(self) -> Mapping[str, Parameter]:
        """The query parameters by name."""
        return {parameter.name: parameter for parameter in self.parameters if parameter.place == "query"}


def handlers_of(routes: object) -> dict[Handler, Operation]:
    """An object's handlers with their operations, in the order of their definition."""
    return {getattr(routes, name): operation for name, operation in operations_of(type(routes)).items()}


def operations_of(routes: type) -> dict[str, Operation]:
    """The operations of a class, by the names of their handlers."""
    return {name: method.operation for name, method in vars(routes).items() if hasattr(method, "operation")}


def routes_of(handler: Handler, operation: Operation) -> list[web.RouteDef]:
    """The routes for aiohttp, whose default pattern for a path parameter would exclude a `{tag}`."""
    method, _, path = operation.route.partition(" ")
    pattern = re.sub(r"\{(\w+)\}", r"{\1:[^/]+}", path)
    if method == "GET":
        with_body = [web.route(QUERY_METHOD, pattern, handler)] * operation.takes_query_body
        return [web.get(pattern, handler, allow_head=operation.allows_head), *with_body]
    return [web.route(method, pattern, handler)]


def operation_of(request: web.Request) -> Operation | None:
    """The operation that a request calls; None if no route matched."""
    operation: Operation | None = getattr(request.match_info.handler, "operation", None)
    return operation
