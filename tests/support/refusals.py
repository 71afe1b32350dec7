"""Makes a fake node refuse a request, or never respond to it."""

from typing import Any

from allsource.cluster.protocol.requests import (
    DescribeCluster,
)
from tests.toy_service import ToyService


def refuse_with(error: Any) -> Any:
    """A behaviour that responds to appends with an error, and serves the map as usual."""
    return lambda request, reply: ToyService.PASS if isinstance(request, DescribeCluster) else error


def swallow(held: list[Any]) -> Any:
    """A behaviour that stores requests in `held` without responding, except requests for the map."""

    def meet(request: Any, reply: Any) -> Any:
        if isinstance(request, DescribeCluster):
            return ToyService.PASS
        held.append((request, reply))
        return ToyService.SWALLOW

    return meet
