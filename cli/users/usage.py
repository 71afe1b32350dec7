"""`allsource namespaces list`: what each namespace stores and appends, and its stuck groups."""

from collections.abc import Callable, Iterator
from functools import wraps
from math import inf
from pathlib import Path
from typing import Any

import click

from allsource.cli.config_file import EXISTING_FILE, find_config
from allsource.cli.consumers.groups import states_of_groups
from allsource.cli.consumers.stuck_work import GroupsStuck, problems_of
from allsource.cli.loop import run_loop
from allsource.cli.numbers import size
from allsource.cli.options import json_option
from allsource.cli.output import display_path, echo_json, echo_table, note, say
from allsource.cli.targets import Target, target_options
from allsource.cli.users.files import users_files_of
from allsource.client import AccessDenied, Client, GroupState, Unavailable
from allsource.cluster.membership.status import NamespaceView
from allsource.common.groups.listing import COUNTING_S
from allsource.common.groups.stuck import is_stuck
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.stream_names.namespaces import QUOTA_WARNING_PERCENT, is_near_hold

type Usage = tuple[dict[str, Any], list[GroupState] | None]
"""A namespace as the status has it, and its groups unless they are unknown."""

_COLUMNS = (
    *("namespace", "prefixes", "size", "quota", "used", "waiting", "growth/h"),
    *("events/s", "bytes/s", "rejections", "stuck groups"),
)


def _file_argument(command: Callable[..., Any]) -> Callable[..., Any]:
    """Accept FILE for `--config`, as the commands that edit the users file do."""

    @click.argument("file", type=EXISTING_FILE, required=False)
    @wraps(command)
    def with_file(*, file: Path | None, config: Path | None, **options: Any) -> Any:
        if file and config:
            raise click.UsageError("pass the config file once: with --config or as FILE")
        return command(config=file or config, named_file=file or config, **options)

    return with_file


@click.command("list")
@_file_argument
@target_options
@json_option()
@click.option(
    "--check",
    is_flag=True,
    help=f"Exit with status 3 if a namespace uses {QUOTA_WARNING_PERCENT} % of its quota or of what may"
    " wait for a scavenge, or if its groups are stuck or unknown.",
)
def list_(target: Target, named_file: Path | None, as_json: bool, check: bool) -> int:
    """Show each namespace's size, quota, growth, rates, rejections and stuck groups.

    `waiting` is the removed data that waits for a backup or a scavenge, and the most that the quota allows.
    A team sees its own namespaces. If no node responds, it shows what the users file declares, unless
    --check is given.
    """
    try:
        usages = run_loop(_usages(target, inf if check else COUNTING_S))
    except Unavailable as error:
        file = (named_file or find_config()) if target.cluster_name and not check else None
        if file is None or not (place := users_files_of(file)).there:
            raise
        note(f"allsource: {error.message}; showing only what {display_path(place.there[0])} declares")
        unknown = dict.fromkeys(NamespaceView.__struct_fields__)
        usages = [(unknown | each._asdict(), None) for each in place.read().namespaces]
    if as_json:
        echo_json([view | {"stuck_groups": _stuck(groups)} for view, groups in usages])
    elif usages:
        echo_table("", _COLUMNS, [_row(*usage) for usage in usages])
    else:
        say("no namespaces")
    if check and (problems := [problem for usage in usages for problem in _problems(*usage)]):
        raise GroupsStuck("; ".join(problems))
    return 0


async def _usages(target: Target, counting_s: float) -> list[Usage]:
    async with target.connect() as client:
        views = (await client.cluster()).get("namespaces", ())
        try:
            visible = {view["name"] for view in views if await _sees_groups(client, view)}
            states = await states_of_groups(client, counting_s) if visible else []
        except Unavailable as error:
            note(f"allsource: the consumer groups are unavailable: {error.message}")
            visible, states = set(), []
    return [
        (view, [each for each in states if each.name.startswith(tuple(view["prefixes"]))])
        if view["name"] in visible
        else (view, None)
        for view in views
    ]


async def _sees_groups(client: Client, view: dict[str, Any]) -> bool:
    """Whether the user may see all groups of a namespace. A part of them could hide a stuck one."""
    try:
        for prefix in view["prefixes"]:
            await client.list_streams(partition=0, prefix=GROUPS + prefix, limit=1, complete=True)
    except AccessDenied:
        return False
    return True


def _stuck(groups: list[GroupState] | None) -> list[str] | None:
    return None if groups is None else [state.name for state in groups if is_stuck(state)]


def _percent(view: dict[str, Any]) -> int | None:
    return None if view["quota_bytes"] is None else 100 * view["size_bytes"] // view["quota_bytes"]


def _waiting(view: dict[str, Any]) -> str:
    waiting, most = view.get("waiting_bytes"), view.get("waiting_bytes_max")  # a node of 0.13 has neither
    return "?" if waiting is None else size(waiting) + (f" of {size(most)}" if most and waiting else "")


def _row(view: dict[str, Any], groups: list[GroupState] | None) -> list[str]:
    names = [view["name"], ", ".join(view["prefixes"])]
    quota = "none" if view["quota_bytes"] is None else size(view["quota_bytes"])
    if view["size_bytes"] is None:
        return [*names, "?", quota, *"?" * (len(_COLUMNS) - 4)]
    growth, percent, stuck = view["growth_bytes_per_s"], _percent(view), _stuck(groups)
    return [
        *names,
        size(view["size_bytes"]) + (" (counting)" if view["counting"] else ""),
        quota,
        "-" if percent is None else f"{percent}%",
        _waiting(view),
        "?" if growth is None else f"{'-' if growth < 0 else '+'}{size(abs(3600 * growth))}",
        f"{view['events_per_s']:,.1f}",
        size(view["bytes_per_s"]),
        f"{view['rejections']:,}" + (f" ({rate:,.2f}/s)" if (rate := view["rejections_per_s"]) else ""),
        "?" if stuck is None else ", ".join(stuck) or "-",
    ]


def _problems(view: dict[str, Any], groups: list[GroupState] | None) -> Iterator[str]:
    if (percent := _percent(view) or 0) >= QUOTA_WARNING_PERCENT:
        yield f"namespace {view['name']} uses {percent} % of its quota"
    if is_near_hold(view.get("waiting_bytes", 0), view["quota_bytes"]):
        yield f"namespace {view['name']} has {_waiting(view)} waiting for a backup or a scavenge"
    if groups is None:
        yield f"the groups of namespace {view['name']} are unavailable, or need the role consume or ops"
    else:
        yield from problems_of(groups)
