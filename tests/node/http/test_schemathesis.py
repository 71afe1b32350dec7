"""Schemathesis sends a node requests that the OpenAPI document allows, and requests that it forbids.

No request may cause an internal error (500), and every status and response must match the document.
Forbidden requests must be rejected. Allowed requests must be accepted, except under rules that JSON Schema
cannot express (`UNTOLD`).
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import hypothesis
import pytest
import requests
import schemathesis
from aiohttp.test_utils import TestServer
from hypothesis import HealthCheck, Phase
from requests import PreparedRequest
from schemathesis import Case, GenerationMode
from schemathesis.core.failures import Failure, FailureGroup, ServerError
from schemathesis.openapi.checks import RejectedPositiveData
from schemathesis.specs.openapi.checks import AcceptedNegativeData

from allsource.config.admin_key import SIGNATURE_HEADER, signature
from tests.seeds import draw_seed
from tests.support import cluster_routes as members
from tests.support.http_servers import Servers
from tests.support.nodes import settings_in
from tests.support.samples import sample

pytestmark = pytest.mark.long


UNTOLD = re.compile(
    "two events of one append have the same id"
    "|an append (can move each mark only|names each stream) once"
    "|is in partition|is out of range: 0 to"
    "|expected_tag requires that all streams of the append have the same {tag}"
    "|has at most (64|128|255) bytes"
    "|fail_if concerns the events of one {tag}|can set each timer of a stream only once|the year 9999"
    "|'(expected_version|label)' in the URL is for CloudEvents"
    "|query parameter 'query'"  # a string that holds JSON
    "|'id' needs - in the path|a URL's path cannot carry"
    "|is not a cursor that a subscription gave"
    "|is not a receipt's id|is of another store|not the id of a data directory that was removed"
    "|member_gone|stream_deleted|when a request with this key first arrived"
    "|which ends at version|is a system stream, whose events"
    "|one commit index for each of the"
    "|precondition_failed|cannot be combined with If-Match|contradicts the header|a request has one key"
    "|If-Match is not the current ETag|two policies have the prefix|'local' needs dry_run=true"
    r"|policies\[\d+\]: (the policy for|prefix|max_(age|bytes) must be a positive number with a unit)"
    r"|got `float` - at `\$\.(batch|count|index|attempts|backoff|lease)"
    r"|got `float` - at `\$\.policies"
    # For JSON Schema, 1.0 is an integer.
    r"|not -?\d+\.0|Expected `int`, got `float` - at `\$\.(cut|before|version|partition|position)"
)
"""Reasons for rejecting a request that the schemas allow."""
ANYTHING = re.compile("")


class RequestCounts(NamedTuple):
    """How many requests a route gets: valid and invalid boundary cases for each parameter (or the body),
    and random cases.
    """

    edges: int
    drawn: int


QUICK, LONG = RequestCounts(1, 2), RequestCounts(10_000, 40)


class ResponseChecker:
    """Sends requests, and collects what is wrong with the responses. `sent` is added to each request.
    Requests that the schemas allow may be rejected for the reasons in `untold`.
    """

    def __init__(self, url: str, untold: re.Pattern[str], **sent: Any) -> None:
        self.faults: list[str] = []
        self.asked = 0
        self._url = url
        self._untold = untold
        # Longer than any request may ask to wait, so that a busy machine causes no failure.
        self._sent = {"session": requests.Session(), "timeout": 100, **sent}

    def ask(self, case: Case) -> None:
        self.asked += 1
        answer = case.call(base_url=self._url, **self._sent)
        try:  # the requests that probe for missing authentication must not be signed
            unsigned = {name: value for name, value in self._sent.items() if name != "auth"}
            case.validate_response(answer, transport_kwargs=unsigned)
        except FailureGroup as group:
            for one in group.exceptions:
                if not self._is_fine(one, answer.status_code, answer.text):
                    said = f"{answer.status_code} {answer.text[:500]}"
                    self.faults.append(
                        f"{one.title}: {one.message[:500]}\n{said}\n{case.as_curl_command()[:1000]}"
                    )

    def _is_fine(self, fault: Failure, status: int, text: str) -> bool:
        """Whether schemathesis reports a failure for correct behaviour."""
        if isinstance(fault, ServerError):
            return status in (503, 504)  # documented, retryable statuses
        if fault.message.partition("\n")[0].endswith("Undocumented methods advertised: QUERY"):
            return True  # OpenAPI 3.1 cannot declare it
        if isinstance(fault, AcceptedNegativeData) and text.startswith('{"outcomes":'):
            return any(one["status"] in (400, 413) for one in json.loads(text)["outcomes"])
        if isinstance(fault, AcceptedNegativeData):
            return status == 413  # rejected because it exceeds a size limit
        return isinstance(fault, RejectedPositiveData) and self._untold.search(text) is not None


def operations(url: str, path: str) -> Iterator[Any]:
    """The operations with matching paths, as the node at this address describes them."""
    told = requests.get(f"{url}/v1/openapi.json", timeout=60).json()
    for methods in told["paths"].values():
        for operation in methods.values():
            operation.get("requestBody", {}).get("content", {}).pop(
                "application/msgpack", None
            )  # no schema
            # A random token was not issued by any append: it is invalid, or the node waits a minute for its
            # append.
            operation["parameters"] = [
                one for one in operation.get("parameters", []) if one["name"] != "token"
            ]
    for found in schemathesis.openapi.from_dict(told).get_all_operations():
        if re.search(path, found.ok().path):
            yield found.ok()


def ask(operation: Any, effort: RequestCounts, seed: int, judge: ResponseChecker) -> None:
    """Send the given number of requests to a route."""
    schema, modes = operation.schema, list(GenerationMode)
    config = schema.config.generation_for(operation=operation)
    edges = list(schema.iter_coverage_cases(operation, generation_modes=modes, generation_config=config))
    edges = [case for case in edges if case.method.upper() != "QUERY"]  # OpenAPI 3.1 cannot declare it
    Random(seed).shuffle(edges)
    asked: Counter[Any] = Counter()
    for case in edges:
        about = (case.meta.generation.mode, case.meta.phase.data.parameter)
        asked[about] += 1
        if asked[about] <= effort.edges:
            judge.ask(case)
    quiet = hypothesis.settings(
        max_examples=effort.drawn,
        database=None,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    for mode in modes if any(operation.iter_parameters()) or operation.body else ():
        hypothesis.seed(seed)(
            quiet(hypothesis.given(operation.as_strategy(generation_mode=mode))(judge.ask))
        )()


def ask_all(
    url: str, path: str, effort: RequestCounts, untold: re.Pattern[str] = UNTOLD, **sent: Any
) -> None:
    """Send requests to a sample of the routes with matching paths, and fail with all that was found."""
    seed = draw_seed()
    judge = ResponseChecker(url, untold, **sent)
    for operation in sample(operations(url, path), one_in=2):
        ask(operation, effort, seed, judge)
    assert not judge.faults, "\n\n".join([f"{len(judge.faults)} faults", *judge.faults[:10]])
    assert judge.asked > 4 * effort.drawn


efforts = pytest.mark.parametrize(
    "effort",
    [
        pytest.param(QUICK, id="quick"),
        pytest.param(LONG, id="long", marks=[pytest.mark.slow, pytest.mark.timeout(1800)]),
    ],
)


@efforts
async def test_a_node_conforms_to_its_description(
    servers: Servers, tmp_path: Path, effort: RequestCounts
) -> None:
    """Excludes subscriptions, which never end, and membership changes."""
    async with servers.in_loop(settings_in(tmp_path, 1, durability="os")) as nodes:
        url = f"http://127.0.0.1:{nodes.settings.nodes[0].http_port}"
        await asyncio.to_thread(ask_all, url, "^(?!/v1/(subscribe|cluster/))", effort)


def signed(request: PreparedRequest) -> PreparedRequest:
    """Sign the request with the cluster secret, if it carries any signature at all."""
    if SIGNATURE_HEADER not in request.headers:
        return request
    body = request.body or b""
    seal = signature(
        members.SECRET,
        str(request.method),
        request.path_url,
        body if isinstance(body, bytes) else body.encode(),
    )
    request.headers[SIGNATURE_HEADER] = seal
    return request


@efforts
async def test_membership_changes_conform_to_their_description(effort: RequestCounts) -> None:
    """The changes go to an in-memory map, because a real node would apply them. No schema can say which
    changes make sense.
    """
    controller = members.ToyController()
    async with TestServer(members.http_app(lambda: controller)) as server:
        url = str(server.make_url("")).rstrip("/")
        await asyncio.to_thread(ask_all, url, "^/v1/cluster/", effort, ANYTHING, auth=signed)
