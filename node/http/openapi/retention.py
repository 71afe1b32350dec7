"""The operations for retention policies."""

from __future__ import annotations

from allsource.node.http.errors import PreconditionFailed
from allsource.node.http.openapi.operation import (
    APPENDS,
    NEEDS_LEADER,
    WITH_BODY,
    Answer,
    Operation,
    Parameter,
)
from allsource.node.http.openapi.parameters import TIMEOUTS
from allsource.node.http.retention import PoliciesSet, PolicyList, StoredPolicyList
from allsource.storage.model.errors import OutcomeUnknown, UpgradeRequired

_POLICIES = {"policies": [{"prefix": "metrics-", "max_age": "30d"}]}
_DRY_RUN = Parameter(
    "dry_run",
    "query",
    "Change nothing, and report what the change would delete now.",
    {"type": "boolean", "default": False},
)
_LOCAL = Parameter(
    "local",
    "query",
    "With `dry_run`: examine only this node's current replicas, and report each one.",
    {"type": "boolean", "default": False},
)
_IF_MATCH = Parameter(
    "If-Match",
    "header",
    "The `ETag` of the policies that the request replaces.",
    {"type": "string"},
)

RETENTION = {
    "PUT /v1/retention": Operation(
        "setRetention",
        "Replace all retention policies",
        {200: Answer("The policies. `ETag` has their version.", PoliciesSet, _POLICIES)},
        (*APPENDS, *WITH_BODY, PreconditionFailed, UpgradeRequired, OutcomeUnknown),
        (_DRY_RUN, _LOCAL, _IF_MATCH, *TIMEOUTS),
        PolicyList,
        _POLICIES,
        about="It needs the role `delete` under each prefix whose policy is added, changed or removed.",
    ),
    "POST /v1/retention/resume": Operation(
        "resumeRetention",
        "Resume the retention policies that a restore has suspended",
        {200: Answer("The policies. `ETag` has their version.", PoliciesSet, _POLICIES)},
        (*APPENDS, PreconditionFailed, UpgradeRequired, OutcomeUnknown),
        (_DRY_RUN, _LOCAL, _IF_MATCH, *TIMEOUTS),
        about="It needs the role `delete` under the prefix of every policy.",
    ),
    "GET /v1/retention": Operation(
        "getRetention",
        "Read the retention policies",
        {200: Answer("The policies. `ETag` has their version.", StoredPolicyList, _POLICIES)},
        NEEDS_LEADER,
        TIMEOUTS,
    ),
}
