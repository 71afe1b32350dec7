"""`allsource retention`: lists and changes the retention policies.

A change is previewed by a dry run on one node, over HTTP. It is then stored only if nobody has changed the
policies in between.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import aiohttp
import click

from allsource.cli.control.status import ClusterStatus
from allsource.cli.loop import run_loop
from allsource.cli.output import echo_json, echo_table, note, require_terminal, say, to_type
from allsource.cli.targets import Target, target_options
from allsource.cluster.membership.liveness import UP
from allsource.cluster.sockets.http import why_no_response
from allsource.storage.model.errors import InvalidRequest, NotFound
from allsource.storage.model.retention import RetentionPolicy, encode_policies, policies_of

PREVIEW_S = 600.0
"""How long a node may take to examine its streams."""


class _NoPreview(click.ClickException):
    """No node can run the dry run at the moment."""


@click.group()
def retention() -> None:
    """List and change the policies that delete old events."""


def _change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--dry-run", is_flag=True, help="Show what would be deleted, and change nothing."),
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option("--prefix", "named", metavar="PREFIX", help="The same as the argument."),
        click.argument("prefix", required=False),
        target_options,
    ):
        command = option(command)
    return command


@retention.command("list")
@target_options
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def list_(target: Target, as_json: bool) -> int:
    """List the policies."""
    policies, _ = run_loop(_read(target))
    if as_json:
        echo_json({"policies": [policy.as_json() for policy in policies]})
    elif policies:
        columns = ("prefix", "max age", "max count", "max bytes", "waits for groups")
        echo_table("", columns, [_row(policy) for policy in policies])
    else:
        say("no retention policies; events stay until they are deleted")
    return 0


def _row(policy: RetentionPolicy) -> list[str]:
    limits = [str(limit or "-") for limit in (policy.max_age, policy.max_count, policy.max_bytes)]
    return [repr(policy.prefix), *limits, "yes" if policy.wait_for_groups else "no"]


@retention.command("set")
@_change_options
@click.option("--max-age", metavar="AGE", help="Delete events older than this, such as 12h or 30d.")
@click.option("--max-count", type=click.IntRange(1), help="Keep this many events in each stream.")
@click.option("--max-bytes", metavar="SIZE", help="Keep this much in all the streams, such as 10GiB.")
@click.option("--ignore-groups", is_flag=True, help="Also delete what consumer groups have not handled.")
def set_(
    target: Target,
    prefix: str | None,
    named: str | None,
    yes: bool,
    dry_run: bool,
    max_age: str | None,
    max_count: int | None,
    max_bytes: str | None,
    ignore_groups: bool,
) -> int:
    """Set the policy of the streams that begin with PREFIX.

    It replaces an earlier policy for the same prefix. '' means all streams. If several prefixes match a
    stream, the longest applies.
    """
    prefix = _one_prefix(prefix, named)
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
    except (InvalidRequest, ValueError) as error:
        raise click.UsageError(str(error)) from None
    old, status = run_loop(_read(target))
    new = list(policies_of({**{one.prefix: one for one in old}, prefix: policy}.values()))
    if new == old:
        say(f"the policy for {prefix!r} already has these limits")
        return 0
    for replaced in (one for one in old if one.prefix == prefix):
        say(f"replaces the policy {_limits(replaced)}")
    say(f"new policy: {_limits(policy)}")
    if _change(target, status, old, new, asks=not yes, dry_run=dry_run):
        say(f"the policy for {prefix!r} is set; the cluster applies it in the background")
    return 0


@retention.command()
@_change_options
def remove(target: Target, prefix: str | None, named: str | None, yes: bool, dry_run: bool) -> int:
    """Remove the policy for PREFIX.

    Deleted events do not return. If a policy for a shorter prefix takes over, the command asks first.
    """
    prefix = _one_prefix(prefix, named)
    old, status = run_loop(_read(target))
    new = [one for one in old if one.prefix != prefix]
    if new == old:
        raise NotFound(f"no policy has the prefix {prefix!r}; `{to_type('retention', 'list')}` shows them")
    shorter = [one for one in new if prefix.startswith(one.prefix)]
    if shorter:
        say(f"these streams fall back to {_limits(max(shorter, key=lambda one: len(one.prefix)))}")
    if _change(target, status, old, new, asks=bool(shorter) and not yes, dry_run=dry_run):
        say(f"the policy for {prefix!r} was removed")
    return 0


def _one_prefix(argument: str | None, option: str | None) -> str:
    given = [one for one in (argument, option) if one is not None]
    if len(given) != 1:
        raise click.UsageError("name one PREFIX; '' means all streams")
    return given[0]


def _limits(policy: RetentionPolicy) -> str:
    return ", ".join(f"{name} {value!r}" for name, value in policy.as_json().items())


async def _read(target: Target) -> tuple[list[RetentionPolicy], ClusterStatus]:
    async with target.connect() as client:
        return await client.retention(), ClusterStatus.read(await client.cluster())


def _change(
    target: Target,
    status: ClusterStatus,
    old: list[RetentionPolicy],
    new: list[RetentionPolicy],
    *,
    asks: bool,
    dry_run: bool,
) -> bool:
    """Show the effect of the change, and store it unless this is a dry run."""
    try:
        _show(run_loop(_preview(target, status, new)), len(status.partitions))
    except _NoPreview as error:
        if asks or dry_run:
            raise
        note(error.message)
    if dry_run:
        say("dry run: nothing was changed")
        return False
    if asks:
        require_terminal("pass --yes to proceed")
        click.confirm("Delete these events, and later ones as they expire?", abort=True, err=True)

    async def store() -> None:
        async with target.connect() as client:
            await client.set_retention(new, replacing=old)

    run_loop(store())
    return True


def _show(preview: dict[str, Any], partitions: int) -> None:
    effects, examined = preview["effects"], preview["partitions_examined"]
    events, streams, held = (sum(one[key] for one in effects) for key in ("events", "streams", "held"))
    where = f", in the {examined} of {partitions} partitions examined" if examined < partitions else ""
    say(f"this deletes {events:,} events of {streams:,} streams now{where}")
    if held:
        say(f"{held:,} more events have expired, and wait for consumer groups")


async def _preview(
    target: Target, status: ClusterStatus, policies: list[RetentionPolicy]
) -> dict[str, Any]:
    """The result of a dry run on the first node that can serve it."""
    body, headers = encode_policies(tuple(policies)), {"Content-Type": "application/json"}
    timeout, failures = aiohttp.ClientTimeout(total=PREVIEW_S, connect=target.timeout_s), []
    async with target.web.session(timeout, status.founding_id) as http:
        for node in sorted(status.nodes, key=lambda one: one.state != UP):
            url = target.web.url(node.http_address, "/v1/retention?dry_run=true")
            try:
                async with http.put(url, data=body, headers=headers) as response:
                    answer = await response.json()
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                failures.append(f"{node.id}: {why_no_response(error)}")
                continue
            match answer:
                case {"effects": list(), "partitions_examined": int()}:
                    return dict(answer)
                case {"error": "access_denied" | "upgrade_required" as code, "message": str(message)}:
                    raise click.ClickException(f"{message} [{code}]")
                case {"message": str(message)}:
                    failures.append(f"{node.id}: {message}")
    raise _NoPreview(
        f"no node can show what the change deletes ({'; '.join(failures)}); --yes proceeds without that"
    )
