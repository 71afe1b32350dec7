"""`/v1/cluster/users`: read and replace the cluster's users and namespaces.

A change names the revision that it replaces, so an eavesdropper cannot replay a signed one.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from aiohttp import web

from allsource.node.admission.file import BYTES_MAX
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import administrator, audited
from allsource.node.http.operations import NEEDS_LEADER, Operation, Returns
from allsource.node.http.responses import respond
from allsource.node.observe.audit import Audit
from allsource.node.users.record import USERS_PATH, StoredUsers
from allsource.node.users.service import ClusterUsers
from allsource.storage.model.errors import DiskFull, NotFound, OutcomeUnknown, WrongExpectedVersion

_BODY_BYTES_MAX = 2 * BYTES_MAX


class SetUsers(msgspec.Struct, forbid_unknown_fields=True):
    """The complete users and namespaces."""

    revision: Annotated[int, msgspec.Meta(description="The revision that they replace.")]
    text: Annotated[str, msgspec.Meta(description="The content of a users file.")]


@dataclass
class UserRoutes:
    """The handlers. `secrets` are the cluster secrets, and `users` is None without a users file."""

    secrets: Sequence[str] = field(repr=False)
    users: ClusterUsers | None
    audit: Audit

    @Operation(
        f"GET {USERS_PATH}",
        "readUsers",
        {200: Returns("The users as this node knows them.", StoredUsers)},
        errors=(*NEEDS_LEADER, NotFound),
        role="admin",
        is_signed=True,
    )
    async def read(self, request: web.Request) -> web.Response:
        """Read the users and namespaces, with the digests of the tokens."""
        administrator(request, b"", self.secrets, self.audit, "read users", "a read of the users")
        return respond(request, msgspec.to_builtins(await self._users().stored()))

    @Operation(
        f"POST {USERS_PATH}",
        "setUsers",
        {200: Returns("The new revision, once the running nodes have applied it.", StoredUsers)},
        errors=(*NEEDS_LEADER, NotFound, DiskFull, WrongExpectedVersion, OutcomeUnknown),
        body=SetUsers,
        example={"revision": 1, "text": "- {namespace: shop, prefixes: [shop-]}\n"},
        role="admin",
        is_signed=True,
        signed_bytes_max=_BODY_BYTES_MAX,
        is_remembered=False,
    )
    async def replace(self, request: web.Request) -> web.Response:
        """Replace the users and namespaces on all nodes.

        `allsource users` and `allsource namespaces` send this request.
        """
        body = await read_body(request, _BODY_BYTES_MAX)
        user = administrator(request, body.data, self.secrets, self.audit, "set users", "a change of users")
        wanted = body.decoded(SetUsers)
        change = self._users().change(wanted.revision, wanted.text)
        stored = await audited(self.audit, request, "set users", change, user)
        return respond(request, msgspec.to_builtins(stored))

    def _users(self) -> ClusterUsers:
        if self.users is None:
            raise NotFound("this node was started without `auth.users_file`")
        return self.users
