"""`allsource retention`: lists, changes, suspends and resumes the retention policies.

A change is previewed by a dry run over HTTP, or on the database. It is then stored only if nobody has
changed the policies in between.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import click

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus
from allsource.cli.loop import run_loop, waiting_for
from allsource.cli.options import (
    NOTHING_CHANGED,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import echo_json, echo_table, note, say, to_type
from allsource.cli.standalone import open_standalone
from allsource.cli.targets import Target, target_options
from allsource.client.arguments import database_of, embedded_of
from allsource.cluster.membership.liveness import UP
from allsource.cluster.sockets.long_requests import CHECK_EVERY_S, while_alive
from allsource.storage.files.directory import claim_existing
from allsource.storage.files.durable import explained
from allsource.storage.files.site import declare_restored
from allsource.storage.local_stores import directory_address
from allsource.storage.model.cleanup.retention_plan import Effect
from allsource.storage.model.deletion.retention import (
    SUSPENSION,
    Policies,
    RetentionPolicy,
    StoredPolicies,
    encode_policies,
    policies_of,
    policy_for,
    scope_warnings,
)
from allsource.storage.model.errors import AccessDenied, InvalidRequest, NotFound
from allsource.storage.model.printable import pluralize

_ON_A_DATABASE = "it applies while an application has a client open, and at `allsource scavenge`"


class _NoPreview(click.ClickException):
    """No node can run the dry run at the moment."""


class _CurrentPolicies(NamedTuple):
    policies: list[RetentionPolicy]
    suspended: bool
    view: dict[str, Any]
    """The result of `Client.cluster`."""


@click.group()
def retention() -> None:
    """List and change the policies that delete old events."""


_DRY_RUN = dry_run_option("what would be deleted")


def _change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        _DRY_RUN,
        yes_option,
        click.option("--all-streams", is_flag=True, help="Instead of a PREFIX: every stream."),
        # Not `options.PREFIX`, because `remove` must accept a stored prefix with `*`.
        click.option("--prefix", "named", metavar="PREFIX", help="The same as the argument."),
        click.argument("prefix", required=False),
        target_options,
    ):
        command = option(command)
    return command


@retention.command("list")
@target_options
@json_option()
def list_(target: Target, as_json: bool) -> int:
    """List the policies."""
    policies, suspended, _ = run_loop(_read(target))
    if as_json:
        echo_json({"policies": [policy.as_json() for policy in policies], "suspended": suspended})
        return 0
    _echo_policies(policies)
    if suspended:
        say(SUSPENSION)
    return 0


def _echo_policies(policies: list[RetentionPolicy]) -> None:
    if policies:
        columns = ("prefix", "max age", "max count", "max bytes", "waits for groups")
        echo_table("", columns, [_row(policy) for policy in policies])
    else:
        say("no retention policies; events stay until they are deleted")


def _row(policy: RetentionPolicy) -> list[str]:
    limits = [str(limit or "-") for limit in (policy.max_age, policy.max_count, policy.max_bytes)]
    prefix = repr(policy.prefix) if policy.prefix else "'' (every stream)"
    return [prefix, *limits, "yes" if policy.wait_for_groups else "no"]


@retention.command("set")
@_change_options
@click.option("--max-age", metavar="AGE", help="Delete events older than this, such as 12h or 30d.")
@click.option("--max-count", type=click.IntRange(1), help="Keep this many events in each stream.")
@click.option("--max-bytes", metavar="SIZE", help="Keep this much in all the streams, such as 10GiB.")
@click.option("--ignore-groups", is_flag=True, help="Also delete what consumer groups have not handled.")
def set_(
    target: Target,
    *,
    prefix: str | None,
    named: str | None,
    all_streams: bool,
    yes: bool,
    dry_run: bool,
    max_age: str | None,
    max_count: int | None,
    max_bytes: str | None,
    ignore_groups: bool,
) -> int:
    """Set the policy of the streams that begin with PREFIX.

    It replaces an earlier policy for the same prefix. If several prefixes match a stream, the longest
    applies.
    """
    prefix = _one_prefix(prefix, named, all_streams)
    if (max_age, max_count, max_bytes) == (None, None, None):
        raise click.UsageError("pass at least one of --max-age, --max-count and --max-bytes")
    try:
        policy = RetentionPolicy(
            prefix,
            max_age=max_age,
            max_count=max_count,
            max_bytes=int(max_bytes) if max_bytes and max_bytes[:19].isdecimal() else max_bytes,
            wait_for_groups=not ignore_groups,
        )
        StoredPolicies().check_prefixes((policy,))
    except (InvalidRequest, ValueError) as error:
        raise click.UsageError(str(error)) from None
    stored = run_loop(_read(target))
    old = stored.policies
    new = list(policies_of({**{other.prefix: other for other in old}, prefix: policy}.values()))
    if new == old:
        say(f"the policy for {prefix!r} already has these limits")
        if stored.suspended:
            say(SUSPENSION)
        return 0
    for replaced in (other for other in old if other.prefix == prefix):
        say(f"replaces the policy {replaced.describe()}")
    say(f"new policy: {policy.describe()}")
    if _change(target, stored, new, [prefix], asks=not yes, dry_run=dry_run):
        applies = _ON_A_DATABASE if target.database else "the cluster applies it in the background"
        outcome = SUSPENSION if stored.suspended else applies
        say(f"the policy for {prefix!r} is set; {outcome}")
    return 0


@retention.command()
@_change_options
def remove(
    target: Target, *, prefix: str | None, named: str | None, all_streams: bool, yes: bool, dry_run: bool
) -> int:
    """Remove the policy for PREFIX.

    Deleted events do not return. If a policy for a shorter prefix takes over, the command asks first.
    """
    prefix = _one_prefix(prefix, named, all_streams)
    stored = run_loop(_read(target))
    new = [other for other in stored.policies if other.prefix != prefix]
    if new == stored.policies:
        raise NotFound(f"no policy has the prefix {prefix!r}; `{to_type('retention', 'list')}` shows them")
    if successor := policy_for(tuple(new), prefix):
        say(f"these streams fall back to {successor.describe()}")
    if _change(target, stored, new, [prefix], asks=bool(successor) and not yes, dry_run=dry_run):
        say(f"the policy for {prefix!r} was removed{f'; {SUSPENSION}' if stored.suspended else ''}")
    return 0


@retention.command()
@click.argument("store")
def suspend(store: str) -> int:
    """Suspend the policies and the timers of a restored store, before it starts.

    STORE is a data directory or its rocksdb:// address, or the postgresql:// address of a database or of a
    node's schema. Run it after restoring a disk snapshot or a physical backup of PostgreSQL, which look
    like an outage. In a cluster, run it for every node.
    """
    if url := database_of(store):
        from allsource.cli import database

        run_loop(database.suspend(url))
    else:
        _suspend_directory(Path(directory_address(store).path if embedded_of(store) else store))
    say("if the store has policies or timers, they wait for `allsource retention resume`")
    return 0


def _suspend_directory(path: Path) -> None:
    directory = claim_existing(path)
    try:
        if directory.format.checkpoint is None:  # the restore of a checkpoint always suspends
            with explained(path, "write to"):
                declare_restored(directory)
    finally:
        directory.release()


@retention.command()
@target_options
@yes_option
@_DRY_RUN
def resume(target: Target, yes: bool, dry_run: bool) -> int:
    """Resume the policies and the timers that a restore has suspended.

    Shows what the policies will delete, and asks. Overdue timers then fire at once, so review them first
    with `allsource timers`. Until then, `set` and `remove` change the policies without applying any.
    """
    stored = run_loop(_read(target))
    if not stored.suspended:
        say("retention is not suspended; nothing was changed")
        return 0
    _echo_policies(stored.policies)
    prefixes = [policy.prefix for policy in stored.policies]
    if _change(target, stored, None, prefixes, asks=bool(prefixes) and not yes, dry_run=dry_run):
        who = "the application's clients apply" if target.database else "the cluster applies"
        say(f"timers and retention are resumed; {who} the policies in the background")
    return 0


def _one_prefix(argument: str | None, option: str | None, all_streams: bool) -> str:
    given = [prefix for prefix in (argument, option, "" if all_streams else None) if prefix is not None]
    if len(given) != 1:
        raise click.UsageError("name one PREFIX, or pass --all-streams")
    return given[0]


async def _read(target: Target) -> _CurrentPolicies:
    async with target.connect() as client:
        policies, suspended = await client.retention(), await client.is_retention_suspended()
        return _CurrentPolicies(policies, suspended, await client.cluster())


def _change(
    target: Target,
    old: _CurrentPolicies,
    new: list[RetentionPolicy] | None,
    prefixes: list[str],
    *,
    asks: bool,
    dry_run: bool,
) -> bool:
    """Show the effect of the change, and store it unless this is a dry run. `new` is None to resume."""
    policies = tuple(old.policies if new is None else new)
    for warning in scope_warnings(policies, prefixes):
        say(f"warning: {warning}")
    try:
        if target.database:
            preview = run_loop(_preview_without_nodes(target, policies, tuple(prefixes)))
            preview["suspended"] = old.suspended and new is not None
        else:
            preview = run_loop(_preview(target, ClusterStatus.read(old.view), new))
        _show(preview)
    except _NoPreview as error:
        if asks or dry_run:
            raise
        note(error.message)
    if dry_run:
        say(NOTHING_CHANGED)
        return False
    if asks:
        question = "Delete these events, and later ones as they expire?"
        confirm("Store the change?" if old.suspended and new is not None else question)

    async def store() -> None:
        async with target.connect() as client:
            if new is None:
                await client.resume_retention(expected=old.policies)
            else:
                await client.set_retention(new, replacing=old.policies)

    run_loop(store())
    return True


def _show(preview: dict[str, Any]) -> None:
    effects = preview["effects"]
    events, streams, held, parked = (
        sum(effect[key] for effect in effects) for key in ("events", "streams", "held", "held_by_parked")
    )
    bound = "at most " if preview["is_upper_bound"] else ""
    when = "once retention is resumed" if preview.get("suspended") else "now"
    say(f"this deletes {bound}{pluralize(events, 'event')} of {pluralize(streams, 'stream')} {when}")
    if len(effects) > 1:
        for row in effects:
            say(f"  policy for {row['prefix']!r}: {pluralize(row['events'], 'event')}")
    if held:
        say(f"consumer groups hold back {pluralize(held, 'more expired event')}")
    if parked:
        say(f"parked events are the cause for {parked:,}; `allsource groups replay` releases them")


async def _preview_without_nodes(
    target: Target, policies: Policies, under: tuple[str, ...]
) -> dict[str, Any]:
    """The effects on the streams with these prefixes, in the form of a node's dry run."""
    sums: dict[str, Effect] = {}
    async with open_standalone(target.database) as store:
        for expired in await store.expired_under(policies):
            if expired.stream.startswith(under):
                expired.add_to(sums)
    sized = [] if target.is_embedded else [each for each in policies if each.size and each.prefix in sums]
    return {
        "effects": [effect._asdict() for effect in sums.values()],
        "is_upper_bound": any(each.max_count for each in sized),
    }


async def _preview(
    target: Target, status: ClusterStatus, policies: list[RetentionPolicy] | None
) -> dict[str, Any]:
    """The result of a dry run on the first node that can serve it. It waits while that node responds."""
    method, path, body = "POST", "/v1/retention/resume", b""
    if policies is not None:
        method, path, body = "PUT", "/v1/retention", encode_policies(tuple(policies))
    timeout, failures = aiohttp.ClientTimeout(connect=target.timeout_s), []
    async with AdminClient(target.web, timeout, status) as admin:
        for node in sorted(status.nodes, key=lambda node: node.state != UP):
            try:
                request = admin.request_json(method, node.http_address, f"{path}?dry_run=true", body)
                with waiting_for(f"{node.id} to find what the change deletes"):
                    preview = await while_alive(request, partial(_responds, admin, node.http_address))
            except TimeoutError:
                failures.append(f"{node.id}: it has stopped responding")
                continue
            except AdminError as error:
                if error.code == AccessDenied.code:
                    raise
                failures.append(f"{node.id}: {error.reason}")
                continue
            if "effects" in preview:
                return preview
            failures.append(f"{node.id}: its response is not a preview")
    raise _NoPreview(
        f"no node can show what the change deletes ({'; '.join(failures)}); --yes proceeds without that"
    )


async def _responds(admin: AdminClient, address: str) -> bool:
    try:
        await admin.request("GET", address, "/health/live", timeout_s=CHECK_EVERY_S)
    except AdminError as error:
        return bool(error.status)
    return True
