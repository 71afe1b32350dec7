"""Reads and replaces the users that a cluster stores, through the nodes' HTTP API."""

from collections.abc import Sequence
from http import HTTPStatus

import aiohttp
import click
import msgspec

from allsource.cli.admin import NO_ANSWER, UNREACHABLE, AdminClient, AdminError
from allsource.cli.web import Web, ask_together
from allsource.node.users.record import USERS_PATH, StoredUsers
from allsource.storage.model.errors import NoOwner, OutcomeUnknown, WrongExpectedVersion

OTHERS_S = 1.0
"""How long to wait for the other nodes after the first one has returned its users."""
TIMEOUT = aiohttp.ClientTimeout(total=60, connect=5)


class NoNode(click.ClickException):
    """No member of the cluster responds."""


class FilesDecide(click.ClickException):
    """The nodes follow their own files, for the reason in the message."""


async def ask_nodes(admin: AdminClient, addresses: Sequence[str]) -> dict[str, StoredUsers | AdminError]:
    """By address, each node's users or its error. Raises `AdminError` if one rejects the credentials."""
    found: dict[str, StoredUsers | AdminError] = {}

    async def ask(address: str) -> None:
        try:
            found[address] = msgspec.convert(
                await admin.request_json("GET", address, USERS_PATH), StoredUsers
            )
        except AdminError as error:
            found[address] = error

    await ask_together(map(ask, addresses), lambda: bool(stored_in(found)), OTHERS_S)
    for each in () if stored_in(found) else found.values():
        if isinstance(each, AdminError) and each.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise each
    return found


def stored_in(found: dict[str, StoredUsers | AdminError]) -> StoredUsers | None:
    """The newest users in the result of `ask_nodes`."""
    stored = (each for each in found.values() if isinstance(each, StoredUsers))
    return max(stored, key=lambda each: each.record.revision, default=None)


class UsersApi:
    """The nodes at these HTTP addresses. Unless `cluster_id` is empty, they must belong to that cluster."""

    def __init__(self, web: Web, addresses: Sequence[str], cluster_id: str = "") -> None:
        self._web, self._addresses, self._cluster_id = web, list(addresses), cluster_id

    async def read(self) -> StoredUsers:
        """The newest users that any node knows. Raises `NoNode`, `FilesDecide` or `ClickException`."""
        async with AdminClient(self._web, TIMEOUT) as admin:
            found = await ask_nodes(admin, self._addresses)
        errors = {address: each for address, each in found.items() if isinstance(each, AdminError)}
        if (stored := stored_in(found)) is None:
            if any(each.status == HTTPStatus.NOT_FOUND for each in errors.values()):
                raise FilesDecide("the nodes run the previous release, or have no `auth.users_file` yet")
            tried = ", ".join(f"{address} ({each.reason})" for address, each in errors.items())
            if all(each.code in (UNREACHABLE, NO_ANSWER, NoOwner.code) for each in errors.values()):
                raise NoNode(f"no node of the cluster responds; tried {tried}")
            raise click.ClickException(f"no node returns the users; tried {tried}")
        if self._cluster_id not in ("", stored.cluster_id):
            raise click.ClickException(
                f"the config file has the cluster id {self._cluster_id}, but the responding cluster has"
                f" {stored.cluster_id}"
            )
        if stored.files_decide:
            raise FilesDecide(stored.files_decide)
        self._addresses.sort(key=lambda address: not isinstance(found.get(address), StoredUsers))
        return stored

    async def replace(self, revision: int, text: str) -> StoredUsers | None:
        """Replace this revision. Returns None if another change came first. Raises `ClickException`."""
        reasons, may_have_acted = [], False
        async with AdminClient(self._web, TIMEOUT) as admin:
            for address in self._addresses:
                try:
                    body = {"revision": revision, "text": text}
                    return msgspec.convert(
                        await admin.request_json("POST", address, USERS_PATH, body), StoredUsers
                    )
                except AdminError as error:
                    if error.code == WrongExpectedVersion.code:
                        return None
                    if 0 < error.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                        raise
                    may_have_acted |= error.code in (NO_ANSWER, OutcomeUnknown.code)
                    reasons.append(f"{address} ({error.reason})")
        outcome = "It may still take effect; check with `allsource users list`"
        raise click.ClickException(
            f"no node has confirmed the change; tried {', '.join(reasons)}."
            f" {outcome if may_have_acted else 'Nothing was changed'}"
        )
