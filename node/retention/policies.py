"""Reads and changes the cluster's retention policies, for both APIs.

A change replaces all policies, and needs the role `delete` under each prefix whose policy differs. That
depends on the stored policies, so `admission.authorization` cannot decide it. The change expects the
version that it was compared with, and so cannot overwrite a policy that was not compared.
"""

from __future__ import annotations

import asyncio

from allsource.cluster.protocol.requests import AppendRequest, AppendResult, ReadStream, StreamPage
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.admission.redaction import Reply
from allsource.node.admission.users import User
from allsource.node.observe.audit import Audit
from allsource.node.requests.internal import SubmitOwn, asked
from allsource.storage.model.append import policies_set_by
from allsource.storage.model.errors import AllsourceError, NotFound, WrongExpectedVersion
from allsource.storage.model.expected import ANY
from allsource.storage.model.partition import POLICY_STREAM
from allsource.storage.model.retention import Policies, changed_prefixes, stored_policies


async def read_policies(submit: SubmitOwn, version: int = 0) -> tuple[Policies, int]:
    """The policies and their version, by a linearizable read: the newest, or those up to `version`."""
    try:
        page = await asked(submit, ReadStream(POLICY_STREAM, version, 1, forward=False), StreamPage)
    except NotFound:
        return (), 0
    events = page.events()
    return (stored_policies(events[0].type, events[0].data), events[0].version) if events else ((), 0)


def authorize(user: User, prefixes: list[str]) -> None:
    """Raise `AccessDenied` unless the user may change the policies of these prefixes."""
    if user.has_key:
        return
    if "delete" not in user.rights.roles:
        raise denied(user, MissingGrant("delete"))
    for prefix in prefixes:
        if not user.rights.delete_streams.covers_all(prefix):
            what = "all streams that begin with" if prefix else "all streams"
            raise denied(user, MissingGrant("delete", what, prefix))


async def change_policies(
    submit: SubmitOwn, audit: Audit, user: User, address: str, request: AppendRequest
) -> AppendResult:
    """Authorize, store and audit an untrusted append to the stream of policies."""
    what = "set retention policies"
    try:
        authorize(user, [])
        result, prefixes = await _store(submit, user, request)
    except AllsourceError as error:
        audit.acted(user.name, address, what, error.code)
        raise
    if not result.duplicate:
        audit.acted(
            user.name, address, what, "done", prefixes=prefixes, version=result.streams[0].last_version
        )
    return result


async def _store(submit: SubmitOwn, user: User, request: AppendRequest) -> tuple[AppendResult, list[str]]:
    new, part = policies_set_by(request), request.parts[0]
    while True:
        old, version = await read_policies(submit, max(part.expected, 0)) if part.expected else ((), 0)
        if part.expected not in (ANY, version):
            raise WrongExpectedVersion(POLICY_STREAM, part.expected, version)
        prefixes = changed_prefixes(old, new)
        authorize(user, prefixes)
        try:
            return await asked(
                submit, AppendRequest((part._replace(expected=version),)), AppendResult
            ), prefixes
        except WrongExpectedVersion:
            if part.expected != ANY:
                raise


class NativeChanges:
    """Serves the changes that clients send to the native port. Each is a task, because it reads first."""

    def __init__(self, audit: Audit) -> None:
        self._audit = audit
        self._tasks: set[asyncio.Task[None]] = set()

    def start(
        self, submit: SubmitOwn, user: User, address: str, request: AppendRequest, reply: Reply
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
