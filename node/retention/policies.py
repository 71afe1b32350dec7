"""Reads and changes the cluster's retention policies, for both APIs.

A change replaces the policies that its user sees, and the node keeps the others. It needs the role `delete`
under each prefix where it can delete events. That depends on the stored policies, so
`admission.authorization` cannot decide it. The change expects the version that it was compared with, and so
cannot overwrite a policy that was not compared. A later version will do if it looks the same to the user.

Suspended policies stay suspended unless the change asks to resume them (rule 132). The node enforces that,
so it holds for every client.
"""

import asyncio
from collections.abc import Awaitable

from allsource.cluster.protocol.requests import AppendRequest, AppendResult
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.admission.redaction import Reply
from allsource.node.admission.users import User
from allsource.node.observe.audit import Audit
from allsource.node.requests.internal import NodeEngine, SubmitSystem, call
from allsource.storage import engine
from allsource.storage.model.appends.append import policies_set_by, policy_request
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.deletion.retention import (
    POLICIES_MAX,
    RESUMED,
    Policies,
    StoredPolicies,
    changed_prefixes,
)
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    InvalidRequest,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import ANY
from allsource.storage.model.partition import POLICY_STREAM


def read_policies(submit: SubmitSystem, version: int = 0) -> Awaitable[StoredPolicies]:
    """`engine.read_policies` for a listener. The node routes the read, so no partition count is needed."""
    return engine.read_policies(NodeEngine(submit, partition_count=0), version)


def seen_by(user: User, stored: StoredPolicies) -> StoredPolicies:
    """The part of the policies that the user sees."""
    return stored._replace(
        policies=tuple([each for each in stored.policies if user.sees_policy(each.prefix)])
    )


def looks_same(user: User, earlier: StoredPolicies, newest: StoredPolicies) -> bool:
    """Whether a user who does not see all policies may take one version for the other."""
    is_same = seen_by(user, earlier) == seen_by(user, newest)._replace(version=earlier.version)
    return is_same and not user.sees_all_policies


def merged(user: User, old: StoredPolicies, given: Policies) -> Policies:
    """The `given` policies, and the stored ones that the user does not see. Raises `AccessDenied`, or
    `InvalidRequest` if the user would take more than half of the room that the others have left."""
    if user.sees_all_policies:
        return given
    authorize(user, [policy.prefix for policy in given if not user.sees_policy(policy.prefix)])
    hidden = [policy for policy in old.policies if not user.sees_policy(policy.prefix)]
    most = max(len(old.policies) - len(hidden), (POLICIES_MAX - len(hidden)) // 2)
    if len(given) > most:
        raise InvalidRequest(
            f"user {user.name} can have at most {most} retention policies, because all namespaces share"
            f" {POLICIES_MAX}; nothing was changed. Combine policies under a shorter prefix"
        )
    return (*hidden, *given)


def affected_prefixes(user: User, old: StoredPolicies, new: Policies, *, resumes: bool) -> list[str]:
    """The prefixes under which a change can delete events. Raises `AccessDenied` if it would resume the
    policies and timers of other namespaces."""
    if resumes and user.is_in_namespace and not user.rights.delete_streams.covers_all():
        advice = "Resuming also fires the timers of other namespaces, so ask an operator"
        raise denied(user, MissingGrant("delete", "all streams", advice=advice))
    resumed = [policy.prefix for policy in new] if resumes else []
    return sorted({*changed_prefixes(old.policies, new), *resumed})


def authorize(user: User, prefixes: list[str]) -> None:
    """Raise `AccessDenied` unless the user may change the policies of these prefixes."""
    if user.is_superuser:
        return
    if "delete" not in user.rights.roles:
        raise denied(user, MissingGrant("delete"))
    for prefix in prefixes:
        if not user.rights.delete_streams.covers_all(prefix):
            what = "all streams that begin with" if prefix else "all streams"
            raise denied(user, MissingGrant("delete", what, prefix))


async def change_policies(
    submit: SubmitSystem, audit: Audit, user: User, address: str, request: AppendRequest
) -> AppendResult:
    """Authorize, store and audit an untrusted append to the stream of policies."""
    what = "set retention policies"
    try:
        authorize(user, [])
        new, part = policies_set_by(request), request.parts[0]
        event_id, _, _, metadata, _ = unpack_chunks(part.chunks)[0]
        if resumes := metadata == RESUMED:
            what = "resume retention policies"
        result, prefixes = await _store(submit, user, new, event_id, part.expected, resumes=resumes)
    except AllsourceError as error:
        audit.acted(user.name, address, what, error.code)
        raise
    if not result.duplicate:
        audit.acted(
            user.name, address, what, "done", prefixes=prefixes, version=result.streams[0].last_version
        )
    return result


async def _store(
    submit: SubmitSystem, user: User, given: Policies, event_id: bytes, expected: int, *, resumes: bool
) -> tuple[AppendResult, list[str]]:
    old = await read_policies(submit, max(expected, 0)) if expected else StoredPolicies()
    if expected not in (ANY, old.version):
        raise WrongExpectedVersion(POLICY_STREAM, expected, old.version)
    while True:
        new = merged(user, old, given)
        prefixes = affected_prefixes(user, old, new, resumes=resumes)
        authorize(user, prefixes)
        request = policy_request(new, event_id, old.version, old.next_metadata(resumes=resumes))
        try:
            return await call(submit, request, AppendResult), prefixes
        except (WrongExpectedVersion, EventIdConflict) as error:
            earlier, old = old, await read_policies(submit)
            # A retry has other content if its first attempt was merged with a later version.
            if isinstance(error, EventIdConflict) and (user.sees_all_policies or old == earlier):
                raise
            if expected != ANY and not looks_same(user, earlier, old):
                raise WrongExpectedVersion(POLICY_STREAM, expected, old.version) from None


class NativeChanges:
    """Serves the changes that clients send to the native port. Each is a task, because it reads first."""

    def __init__(self, audit: Audit) -> None:
        self._audit = audit
        self._tasks: set[asyncio.Task[None]] = set()

    def start(
        self, submit: SubmitSystem, user: User, address: str, request: AppendRequest, reply: Reply
    ) -> None:
        """Start a change, and pass its outcome to `reply`."""

        async def change() -> None:
            try:
                reply(await change_policies(submit, self._audit, user, address, request))
            except AllsourceError as error:
                reply(error)

        task = asyncio.get_running_loop().create_task(change(), name="set retention")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
