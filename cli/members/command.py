"""The commands of `allsource cluster` that change the cluster map, and `cluster status`."""

import asyncio
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.config_file import config_argument, config_option
from allsource.cli.control.status import ClusterStatus, merge_statuses, stop_lines, warning_lines
from allsource.cli.loop import run_loop
from allsource.cli.members.api import ClusterApi, NoResponse, OutdatedPlan
from allsource.cli.members.founding import found
from allsource.cli.members.planned import ADDRESS_COLUMNS, PLAN_COLUMNS, SPACE_COLUMNS, Planned
from allsource.cli.members.progress import (
    ChangeProgress,
    inventory,
    is_empty,
    listening,
    living,
    progress,
    rates,
    voters,
)
from allsource.cli.members.report import (
    MEMBER_COLUMNS,
    MOVE_COLUMNS,
    check_health,
    elsewhere,
    head,
    member_rows,
    missing_replicas,
    move_rows,
    paused_line,
    progress_line,
    rate_limit,
    status_json,
    waiting_moves,
)
from allsource.cli.members.space_report import DISK_COLUMNS, disk_rows, size_lines
from allsource.cli.numbers import as_setting
from allsource.cli.options import (
    check_option,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import echo_json, echo_table, note, plain_table, say, to_type
from allsource.cli.targets import name_store
from allsource.cluster.membership import changes
from allsource.cluster.membership.addresses import check_reachable
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.departure import NOTICE_S
from allsource.cluster.membership.plan import has_same_placement, is_within
from allsource.config.load import load_settings
from allsource.config.schema import CATCH_UP_RATE, Settings
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.printable import pluralize

INTERRUPTED = 130
ATTEMPTS_MAX = 20
"""How often a change is sent. Each node that joins advances the cluster map."""
_HOW_TO_MOVE = (
    "To move a cluster to new machines, apply a file that names its old and its new nodes, start the new"
    " nodes with that file, and then apply a file that names only the new nodes"
)

POLL_INTERVAL_S = 0.5
LINE_EVERY_S = 5.0
"""The interval between progress lines in a pipe."""
_MOVES_SHOWN = 12
_EXIT_S = 5.0
"""The time for a removed node to exit, and for its supervisor to report that. A script that waits until the
node is unready expects its exit status next, but a notice makes the node unready earlier."""


@click.group()
def cluster() -> None:
    """Found a cluster, and add, remove and replace its members."""


cluster.add_command(found)

_no_wait_option = click.option("--no-wait", is_flag=True, help="Exit as soon as the change is committed.")


def _change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that all membership changes share."""
    for option in (
        json_option("Print the plan as JSON. Changes nothing without --yes."),
        _no_wait_option,
        click.option("--force", is_flag=True, help="Accept moves that wait for disk space."),
        yes_option,
        dry_run_option("the plan"),
    ):
        command = option(command)
    return command


@cluster.command()
@config_argument
@_change_options
@click.option("--allow-empty", is_flag=True, help="Accept a new, empty cluster that already matches FILE.")
def apply(file: Path, **how: bool) -> int:
    """Change the membership to match FILE.

    Shows which nodes join or leave, which addresses change and how much data moves, then asks for
    confirmation. Exits with status 0 when all replicas have caught up and all partitions have their
    preferred leaders. Ctrl-C stops the display; the change continues.

    Start new nodes before or after this command: `allsource node FILE --id n4`. Address changes that would
    cut off a majority are rejected.

    FILE must name at least one current member, because nodes that know no member found a new cluster. The
    exit status is 1 if FILE only matches such a cluster, which has never changed or held an event.
    """
    settings = load_settings(file, as_client=True)

    def make(now: ClusterMap, statuses: Sequence[ClusterStatus]) -> ClusterMap:
        members = changes.members_of(settings, now)
        return changes.apply(now, members, settings.replication_factor, inventory(statuses))

    return _run(_Change(file, "apply", {"replication_factor": settings.replication_factor}, make, **how))


def _listed(member: Member) -> dict[str, Any]:
    """A member in the body of `apply`."""
    return {name: getattr(member, name) for name in ("id", "host", "port", "http_port", "zone", "machine")}


@cluster.command()
@click.argument("node")
@config_option
@click.option("--dead", is_flag=True, help="NODE is permanently lost: remove it without draining it.")
@_change_options
def remove(node: str, config: Path, dead: bool, **how: bool) -> int:
    """Remove NODE from the cluster.

    The other members take over its replicas. Then NODE leaves the cluster and its process exits.
    """

    def make(now: ClusterMap, statuses: Sequence[ClusterStatus]) -> ClusterMap:
        known = inventory(statuses)
        if dead:
            return changes.take_out(now, node, living(statuses), voters(statuses), known)
        return changes.leave(now, node, known)

    return _run(_Change(config, "remove", {"node": node, "dead": dead}, make, **how))


@cluster.command()
@click.argument("node")
@config_option
@_change_options
def replace(node: str, config: Path, **how: bool) -> int:
    """Replace a member whose data directory is lost.

    Start NODE with an empty directory, before or after this command. It keeps its name and fetches its data
    from the other members.
    """

    def make(now: ClusterMap, statuses: Sequence[ClusterStatus]) -> ClusterMap:
        return changes.replace(now, node, living(statuses), voters(statuses), inventory(statuses))

    return _run(_Change(config, "replace", {"node": node}, make, **how))


@cluster.command()
@config_option
@_change_options
def cancel(config: Path, **how: bool) -> int:
    """Return to the members before the unfinished change.

    Nodes that are being added leave again, and nodes that are being removed stay. Only the replicas that
    have already moved are copied back. Replacements, removals with --dead and the repairs of lost nodes
    continue.
    """
    return _run(_Change(config, "cancel", {}, None, **how))


@cluster.command()
@click.argument("size", required=False)
@config_option
def rate(size: str | None, config: Path) -> int:
    """Show or set how fast nodes copy replicas.

    SIZE is what each node may send per second as tables, and again by Raft, such as 128MiB or 128M/s. It
    applies at once, and replaces the setting storage.catch_up_bytes_per_s, also across restarts. `default`
    returns to that setting.
    """
    try:
        bytes_per_s = None if size is None or size == "default" else CATCH_UP_RATE.parse(as_setting(size))
    except ValueError:
        raise click.UsageError(
            f"SIZE: found {size!r}; allowed: default, or {CATCH_UP_RATE.allowed}"
        ) from None
    settings = load_settings(config, as_client=True)
    run_loop(_rate(settings, None if size is None else {"bytes_per_s": bytes_per_s}))
    return 0


async def _rate(settings: Settings, request: Mapping[str, Any] | None) -> None:
    name_store(settings)
    async with ClusterApi(settings) as api:
        newest = await (_commit_unplanned(api, "rate", request) if request else api.map())
        limits = rates(await api.statuses())
    if not limits:
        raise click.ClickException("no node reports its rate: that needs the role ops or admin")
    source = "`allsource cluster rate`" if newest.catch_up_bytes_per_s else "storage.catch_up_bytes_per_s"
    say(f"replicas are copied at {rate_limit(limits.values())}, as set by {source}")


@cluster.command()
@config_option
def pause(config: Path) -> int:
    """Stop all copies and all automatic changes.

    Appends, reads and failovers continue, but no lost or corrupt replica is replaced, and no full disk is
    relieved. Other changes are accepted, and their copies wait. The pause lasts until `resume`, also across
    restarts.
    """
    run_loop(_pause(load_settings(config, as_client=True), "pause"))
    say(f"the cluster is paused; to continue: {to_type('cluster', 'resume', '--config', config)}")
    return 0


@cluster.command()
@config_option
def resume(config: Path) -> int:
    """Continue the copies and automatic changes after `pause`."""
    run_loop(_pause(load_settings(config, as_client=True), "resume"))
    say("the cluster is not paused: copies and automatic changes continue")
    return 0


async def _pause(settings: Settings, verb: str) -> None:
    name_store(settings)
    async with ClusterApi(settings) as api:
        await _commit_unplanned(api, verb, {})


@cluster.command()
@click.argument("node")
@config_option
@_no_wait_option
def cordon(node: str, config: Path, no_wait: bool) -> int:
    """Move all leadership away from NODE, for maintenance.

    NODE still votes and replicates, and leads a partition only if no other replica can. The cordon lasts
    until `uncordon`, also across restarts.
    """
    run_loop(_cordon(load_settings(config, as_client=True), "cordon", node, waits=not no_wait))
    return 0


@cluster.command()
@click.argument("node")
@config_option
@_no_wait_option
def uncordon(node: str, config: Path, no_wait: bool) -> int:
    """Let a cordoned NODE lead its partitions again."""
    run_loop(_cordon(load_settings(config, as_client=True), "uncordon", node, waits=not no_wait))
    return 0


async def _cordon(settings: Settings, verb: str, node: str, *, waits: bool) -> None:
    name_store(settings)
    async with ClusterApi(settings) as api:
        changes.cordon(await api.map(), node, cordoned=True)  # an unknown node is a usage error
        version = (await _commit_unplanned(api, verb, {"node": node})).version
        say(f"{node} is {verb}ed")
        if waits:
            status = (await watch(api, version, until_done=True, or_blocked=True)).newest
            say(f"{node} leads {pluralize(len(status.owned_by(node)), 'partition')}")
            for line in (*warning_lines(status), *stop_lines(status)):
                say(line)


async def _commit_unplanned(api: ClusterApi, verb: str, request: Mapping[str, Any]) -> ClusterMap:
    """Make a change that suits any version of the map."""
    for _ in range(ATTEMPTS_MAX):
        with suppress(OutdatedPlan):
            return await api.change(verb, {"map_version": (await api.map()).version, **request})
    raise OutdatedPlan("the cluster map keeps changing; nothing was changed, try again")


@cluster.command()
@config_option
@click.option("--watch", "watching", is_flag=True, help="Keep updating the display until Ctrl-C.")
@json_option()
@check_option
def status(config: Path, watching: bool, as_json: bool, check: bool) -> int:
    """Show members, replica moves and missing replicas."""
    if watching and check:
        raise click.UsageError("--watch runs until Ctrl-C, so it cannot be combined with --check")
    now = run_loop(_status(load_settings(config, as_client=True), watching=watching, as_json=as_json))
    if check:
        check_health(now)
    return 0


async def _status(settings: Settings, *, watching: bool, as_json: bool) -> ChangeProgress:
    async with ClusterApi(settings) as api:
        newest = await api.map()
        if watching:
            await watch(api, newest.version, until_done=False)
        statuses = await api.statuses()
    now = progress(statuses)
    if now is None:
        raise click.ClickException(api.why_no_result())
    if as_json:
        echo_json(status_json(now))
    else:
        show(now)
        for line in elsewhere(newest, statuses):
            say(line)
    return now


class _Change:
    """A requested membership change."""

    def __init__(
        self,
        file: Path,
        name: str,
        request: Mapping[str, Any],
        make: Callable[[ClusterMap, Sequence[ClusterStatus]], ClusterMap] | None,
        *,
        as_json: bool,
        no_wait: bool,
        yes: bool,
        dry_run: bool,
        force: bool,
        allow_empty: bool = False,
    ) -> None:
        """`file` is the config file. `make` predicts the map after `request`, from the current map and the
        nodes' statuses. It is None for `cancel`, which needs an earlier map instead."""
        self.file, self.settings = file, load_settings(file, as_client=True)
        self.name, self.request, self.make = name, request, make
        self.as_json, self.waits, self.asks = as_json, not no_wait, not yes
        self.dry_run = dry_run or (as_json and not yes)  # a program cannot answer a prompt
        self.allow_empty, self.force = allow_empty, force
        self.plan: _Plan
        """The newest plan."""
        self.founding_id = ""
        """The founding id of the cluster that the plan was made for."""


class _Plan(NamedTuple):
    """A change, as computed for one version of the map."""

    before: ClusterMap
    after: ClusterMap
    statuses: Sequence[ClusterStatus]
    planned: Planned

    @property
    def has_changes(self) -> bool:
        return self.after is not self.before


def _run(change: _Change) -> int:
    name_store(change.settings)
    change.plan = plan = run_loop(_plan(change))
    try:
        _review(change, plan)
        if not plan.has_changes and change.name == "apply":
            _check_holds_data(change, plan)
        if change.dry_run or (change.name == "cancel" and not plan.has_changes):
            return 0
        version = _commit(change, plan)
    finally:
        if change.as_json:  # one document, with the plan that counts
            echo_json({"cluster": change.settings.cluster_name, **change.plan.planned.as_json()})
    if not change.waits:
        return 0
    try:
        run_loop(_wait(change, version))
    except KeyboardInterrupt:
        again = to_type("cluster", "status", "--watch", "--config", change.file)
        note(f"the change continues in the background; to watch it again: {again}")
        return INTERRUPTED
    return 0


async def _plan(change: _Change) -> _Plan:
    """Compute the plan for the current map."""
    async with ClusterApi(change.settings, change.founding_id) as api:
        try:
            before, statuses = await api.map(), await api.statuses()
        except NoResponse as error:
            if change.name != "apply" or change.founding_id:
                raise
            raise NoResponse(f"{error.message}. Nothing was changed. {_HOW_TO_MOVE}") from None
        change.founding_id = api.founding_id
        earlier = before if change.make else await api.map_before_change()
    try:
        after = (
            change.make(before, statuses)
            if change.make
            else changes.cancel(before, earlier, inventory(statuses))
        )
    except InvalidRequest as refusal:
        if "node" in change.request and before.member(change.request["node"]) is None:
            raise
        # The arguments are valid; the cluster's current state prevents the change.
        raise click.ClickException(refusal.message) from None
    planned = Planned.of(before, after, statuses, change.settings.storage.catch_up_bytes_per_s)
    return _Plan(before, after, statuses, planned)


def _review(change: _Change, plan: _Plan) -> None:
    """Show the plan. Raises `ClickException` if its addresses would cut off a majority."""
    before, after, statuses, planned = plan
    if not change.as_json:
        say(f"cluster {change.settings.cluster_name!r}, version {before.version} of the map")
        if plan.has_changes:
            _show(planned)
        elif change.name == "cancel":
            say("nothing to cancel: no addition or removal of a node is left to undo")
        else:
            say("the cluster map already matches; nothing to change")
        for line in planned.unfinished():
            say(f"unfinished: {line}")
        if after.paused:
            say(f"note: {paused_line()}")
        newest = merge_statuses(statuses)
        for line in stop_lines(newest) if newest else ():
            say(line)
    try:  # after the plan, which shows the addresses
        addresses = {node: at.address for node, at in listening(statuses).items()}
        check_reachable(before, after, addresses, voters(statuses))
    except InvalidRequest as refusal:
        raise click.ClickException(refusal.message) from None
    if planned.plan.addresses and not change.as_json:
        for line in elsewhere(after, statuses):
            say(f"after this change, {line}")


def _check_holds_data(change: _Change, plan: _Plan) -> None:
    """For a file that matches the map. Nodes that start with a file that names no member found a cluster of
    their own, and the file then leads only to that one."""
    now = plan.before
    if (
        now.version > 1
        or now.removed
        or any(member.state is not MemberState.MEMBER for member in now.members)
    ):
        return
    founded = f"this cluster was founded by {', '.join(member.id for member in now.members)}"
    if not is_empty(plan.statuses):
        note(f"note: {founded}, and its members have never changed. {_HOW_TO_MOVE}")
    elif not change.allow_empty:
        raise click.ClickException(
            f"nothing was changed: {founded}, and has never held an event. If you meant to create a new"
            f" cluster, pass --allow-empty. Otherwise stop these nodes and empty their data directories."
            f" {_HOW_TO_MOVE}"
        )


def _commit(change: _Change, approved: _Plan) -> int:
    """Make the change, and return the version of the map to wait for.

    The cluster advances its map by itself, and the change is then planned again. A plan that differs is
    shown, and needs a new confirmation. --yes covers another placement of replicas, but no other change.
    """
    plan, needs_approval = approved, change.asks
    for _ in range(ATTEMPTS_MAX):
        if not plan.has_changes:
            return plan.before.version
        _check_space(change, plan)
        if needs_approval:
            confirm("Apply this change?")  # outside the event loop, where Ctrl-C would wait for the answer
            approved, needs_approval = plan, False
        try:
            return _adopt(change, plan, run_loop(_make(change, plan.before)))
        except OutdatedPlan as error:
            outdated = error
        previous = plan
        change.plan = plan = run_loop(_plan(change))
        is_covered = is_within(plan.before, plan.after, (approved.before, approved.after))
        if not is_covered or not has_same_placement(plan.after, previous.after):
            note("the cluster map has changed, and so has the plan")
            _review(change, plan)
            if not is_covered and not change.asks:
                break
            needs_approval = change.asks
    raise outdated


def _check_space(change: _Change, plan: _Plan) -> None:
    """A cancellation is never refused: it is the way out of a change that does not fit."""
    if (lacking := plan.planned.shortfalls()) and not change.force and change.name != "cancel":
        raise click.ClickException(
            f"nothing was changed: the copies do not fit on {', '.join(lacking)}. Add a node or free disk"
            " space first. With --force, the change is made, and these copies wait for space"
        )


def _adopt(change: _Change, plan: _Plan, made: ClusterMap) -> int:
    """Show the committed map's plan if it differs: the node has used newer sizes. Returns its version."""
    if not has_same_placement(made, plan.after):
        planned = Planned.of(plan.before, made, plan.statuses, plan.planned.file_rate)
        change.plan = plan._replace(after=made, planned=planned)
        note("the sizes or states of replicas have changed, so the cluster has placed some differently")
        if not change.as_json:
            _show(planned)
    return made.version


async def _make(change: _Change, before: ClusterMap) -> ClusterMap:
    """Apply the change if the map has not changed since the plan, and return the new map."""
    body = {"map_version": before.version, **change.request}
    if change.name == "apply":
        body["members"] = list(map(_listed, changes.members_of(change.settings, before)))
    async with ClusterApi(change.settings, change.founding_id) as api:
        await api.map()  # learns the addresses of members that the file lacks
        return await api.change(change.name, body)


def _show(planned: Planned) -> None:
    echo_table("", PLAN_COLUMNS, planned.rows())
    if planned.plan.addresses:
        echo_table("address changes", ADDRESS_COLUMNS, planned.address_rows())
    if planned.spaces and planned.plan.moves:
        echo_table("disk space", SPACE_COLUMNS, planned.space_rows())
    say(planned.summary())
    for line in planned.rate_notes():
        say(f"note: {line}")
    for warning in planned.warnings():
        say(f"warning: {warning}")


async def _wait(change: _Change, version: int) -> None:
    goal = change.plan.after.members
    joining = {member.id for member in goal if member.state is MemberState.JOINING}
    leaving = {member.id for member in goal if member.state is MemberState.LEAVING}
    if "node" in change.request:  # the transitions of other members are not this command's
        joining, leaving = (nodes & {change.request["node"]} for nodes in (joining, leaving))
    elif change.name == "cancel":
        joining -= {*change.plan.after.lost}

    def check(now: ChangeProgress) -> None:
        members = {node.id for node in now.newest.nodes}
        if undone := sorted((joining - members) | (leaving & members)):
            raise click.ClickException(
                f"a later change of the cluster map has undone this one for {', '.join(undone)}; check"
                f" {to_type('cluster', 'status', '--config', change.file)}"
            )

    began_s = time.monotonic()
    async with ClusterApi(change.settings, change.founding_id) as api:
        await api.map()
        done = await watch(api, version, until_done=True, check=check, expected=joining)
    if leaving and time.monotonic() - began_s > NOTICE_S - 2:  # it may have begun before the watch
        await asyncio.sleep(_EXIT_S)
    if count := change.plan.planned.deviations(done.newest):
        note(
            f"note: the cluster has since placed {pluralize(count, 'replica')} of this plan elsewhere, for"
            " example for lack of disk space"
        )
    if leaving:
        note(f"the data directories of removed nodes may still hold events: {', '.join(sorted(leaving))}")


# -- displaying a change until it is done: live on a terminal, or as occasional lines in a pipe


async def watch(
    api: ClusterApi,
    version: int,
    *,
    until_done: bool,
    or_blocked: bool = False,
    check: Callable[[ChangeProgress], None] = lambda _: None,
    expected: Collection[str] = (),
) -> ChangeProgress:
    """Show the progress toward this version of the map or a newer one, until done or indefinitely. `check`
    may raise before a result is shown as done. See `ChangeProgress.expected`."""
    with _Screen() as screen:
        while True:
            now = progress(await api.statuses(), version, expected)
            if now is not None:
                if now.is_done:
                    check(now)
                screen.show(now)
                if (until_done and now.is_done) or (or_blocked and now.waits_only_for_blocked_moves):
                    return now
            try:
                await api.map()  # learns the addresses of new members
            except NoResponse as error:  # the change resumes when the nodes restart
                screen.show_no_response(f"{error.message}; trying again")
            await asyncio.sleep(POLL_INTERVAL_S)


def show(now: ChangeProgress) -> None:
    """Print the current member status."""
    say(head(now))
    echo_table("", MEMBER_COLUMNS, member_rows(now))
    if rows := disk_rows(now.newest.space):
        echo_table("", DISK_COLUMNS, rows)
    for line in size_lines(now.newest.space):
        say(line)
    if rows := move_rows(now):
        echo_table("moves", MOVE_COLUMNS, rows)
    notes = *warning_lines(now.newest), *waiting_moves(now), *missing_replicas(now)
    for line in (*notes, *stop_lines(now.newest)):
        say(line)
    if not now.is_done:
        say(progress_line(now))


def _lines(now: ChangeProgress) -> list[str]:
    rows = move_rows(now)
    moves = plain_table(MOVE_COLUMNS, rows[:_MOVES_SHOWN]) if rows else []
    more = [f"... and {len(rows) - _MOVES_SHOWN} more"] if len(rows) > _MOVES_SHOWN else []
    members = plain_table(MEMBER_COLUMNS, member_rows(now))
    disks = disk_rows(now.newest.space)
    space = [*(plain_table(DISK_COLUMNS, disks) if disks else ()), *size_lines(now.newest.space)[:1]]
    notes = [*warning_lines(now.newest), *waiting_moves(now)[:_MOVES_SHOWN], *missing_replicas(now)]
    return [head(now), *members, *space, *moves, *more, *notes, *stop_lines(now.newest), progress_line(now)]


class _Screen:
    """A context manager for the live display. The last frame stays on the screen."""

    def __init__(self) -> None:
        self._live = None
        self._printed, self._printed_at = "", 0.0
        if sys.stdout.isatty():
            from rich.live import Live  # not imported for pipes

            self._live = Live(auto_refresh=False)

    def __enter__(self) -> _Screen:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, now: ChangeProgress) -> None:
        """Update the display, or print a line if the progress has changed."""
        line = "; ".join([progress_line(now), *waiting_moves(now)[:_MOVES_SHOWN]])
        self._show(_lines(now), line, is_last=now.is_done)

    def show_no_response(self, sentence: str) -> None:
        """Replace the display with a notice that no node responds, since it may be outdated."""
        self._show([sentence], sentence)

    def _show(self, lines: Sequence[str], line: str, *, is_last: bool = False) -> None:
        """Show `lines` on a terminal, or `line` in a pipe."""
        if self._live is not None:
            from rich.text import Text

            self._live.update(Text("\n".join(lines)), refresh=True)
            return
        if line != self._printed and (is_last or time.monotonic() - self._printed_at >= LINE_EVERY_S):
            note(line)
            self._printed, self._printed_at = line, time.monotonic()
