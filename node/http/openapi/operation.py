"""The types that describe one route."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from allsource.node.http.bodies import UnsupportedBody
from allsource.node.http.callers import Unauthorized
from allsource.node.http.guards import CrossSite, HostRefused, WrongCluster
from allsource.node.http.negotiation import NotAcceptable
from allsource.node.http.schemas import Schema
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    DiskFull,
    InvalidRequest,
    NoMajority,
    NoOwner,
    Overloaded,
    QueueFull,
    ShuttingDown,
    TooLarge,
    Unavailable,
)

Errors = tuple[type[AllsourceError], ...]

ALWAYS: Errors = (
    InvalidRequest,
    HostRefused,
    CrossSite,
    Unauthorized,
    AccessDenied,
    WrongCluster,
    NotAcceptable,
    Overloaded,
)
"""The errors that any request can get, besides `internal`."""
WITH_BODY: Errors = (TooLarge, UnsupportedBody)
NEEDS_LEADER: Errors = (Unavailable, NoOwner, NoMajority, ShuttingDown)
"""The errors of a request that needs a partition's leader."""
APPENDS: Errors = (*NEEDS_LEADER, QueueFull, DiskFull)


class Parameter(NamedTuple):
    """A part of the URL, or a header."""

    name: str
    place: Literal["path", "query", "header"]
    about: str
    schema: Schema
    example: Any = None
    """None: none is shown."""


class Answer(NamedTuple):
    """A successful response."""

    about: str
    shape: Any
    """The type of its body (`shapes`), or its media type if that is text."""
    example: Any = None
    is_page: bool = False
    """Whether its events are available as CloudEvents."""


class Operation(NamedTuple):
    """One route: `METHOD /path` is its key in the table."""

    name: str
    """The `operationId`, which code generators use as a function name."""
    summary: str
    answers: Mapping[int, Answer]
    errors: Errors = ()
    """Besides `ALWAYS`."""
    parameters: tuple[Parameter, ...] = ()
    body: Any = None
    """The type that decodes the request body."""
    example: Any = None
    """An example body. With the example `parameters`, it yields the example response."""
    about: str = ""
    takes_cloud_events: bool = False
    """Whether the body may also be CloudEvents."""
    is_signed: bool = False
    """Whether the request must be signed with the cluster secret."""
    requires_body: bool = True
    """False if the `body` may be left out."""
