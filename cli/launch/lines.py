"""The line output of `launch`: for pipes, log files and programs, and above the terminal table."""

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from allsource.cli.config_file import CONFIG_VARIABLE, LOCAL_CONFIG
from allsource.cli.control.status import merge_statuses
from allsource.cli.init.command import EXAMPLE_APPEND, EXAMPLE_BODY
from allsource.cli.launch.supervisor import Child
from allsource.cli.output import echo_json, may_show_credential, note, our_command, say
from allsource.cli.targets import SECRET_VARIABLE
from allsource.cli.web import console_link, local_url, operator_token
from allsource.config.durability import guarantee_of
from allsource.config.listening import exposure_of, transition_of
from allsource.config.schema import Settings
from allsource.config.values import file_of
from allsource.node.replica.exit import NOT_AGAIN
from allsource.storage.model.printable import pluralize


def exit_message(child: Child) -> str:
    """Describe a child's exit, with its last output line if that gives a new reason."""
    status = child.exit_status or 0
    if status < 0:
        return f"was killed by signal {-status}"  # its last line is unrelated
    how = f"ended with status {status}"
    if child.ended_as_before:
        return f"{how} again"
    return f"{how}: {bare(child, child.last_words)}" if child.last_words else how


def is_fatal_error(child: Child, line: str) -> bool:
    """Whether a line is a node's fatal error message, the last line before it exits."""
    return line.startswith(_fatal_prefix(child))


def bare(child: Child, line: str) -> str:
    """A fatal error message without its prefix of program name and node id."""
    return line.removeprefix(_fatal_prefix(child))


def _fatal_prefix(child: Child) -> str:
    return f"allsource: {child.id}: "


def restart_message(child: Child, again_in_s: float | None) -> str:
    """What `launch` does after an exit, as a suffix for the exit message."""
    if again_in_s is not None:
        return f"; it is started again in {again_in_s:g} s"
    if child.exit_status in NOT_AGAIN:
        return "; it is not started again"
    if child.is_given_up:
        return f"; given up after {child.failures} failed starts in a row"
    return ""


def welcome(settings: Settings, config: Path, seconds: float, ready: Sequence[str]) -> list[str]:
    """The ready message, with commands to try and any durability or security warnings."""
    promise = guarantee_of(settings)
    warnings = [f"{promise.durability}: {promise.meaning}"] if promise.is_weak else []
    if is_open := exposure_of(settings):
        warnings.append(f"INSECURE: {is_open}")
    if transition := transition_of(settings):
        warnings.append(f"TRANSITIONAL: {transition}")
    urls = [local_url(settings, node_id) for node_id in ready]
    file = f" {shlex.quote(str(config))}" if _config_option(config) else ""
    curl = "curl"
    if settings.tls.is_dialled:
        curl += f" --cacert {shlex.quote(str(file_of(settings.tls.peer_ca, settings.nodes[0].id)))}"
    if settings.auth.users_file:
        curl += f' -H "authorization: Bearer ${SECRET_VARIABLE}"'
    elif not settings.allows_anonymous:
        curl += f' -H "authorization: Bearer $({our_command()} config client-secret{file})"'
    return [
        f"cluster {settings.cluster_name!r} is ready after {seconds:.1f} s:"
        f" {pluralize(len(ready), 'node')}, {pluralize(settings.partitions, 'partition')}."
        " Any node answers; try:",
        f"  {curl} {urls[0]}/v1/streams/hello/events -H content-type:application/json -d '{EXAMPLE_BODY}'",
        f"  {curl} {urls[len(urls) // 2]}/v1/streams/hello/events",
        f"  {curl} {urls[-1]}/v1/cluster",
        f"  {our_command()} {EXAMPLE_APPEND}{_config_option(config)}",
        f"  {our_command()} read hello{_config_option(config)}",
        f"  {our_command()} status{_config_option(config)}",
        *([_console_line(settings, urls[0], file)] if settings.http.console else []),
        *warnings,
    ]


def _console_line(settings: Settings, url: str, file: str) -> str:
    token = operator_token(settings)
    if not token or may_show_credential():
        return f"web console: {console_link(url, token)}"
    command = f"{our_command()} config console-link{file}"
    return f"web console: {console_link(url)} (`{command}` prints a link that signs in)"


def unlaunched(children: Sequence[Child], config: Path) -> str:
    """Advice about members that the config file does not list; "" if it lists them all."""
    status = merge_statuses([child.status for child in children if child.status is not None])
    here = {child.id for child in children}
    others = [node for node in status.nodes if node.id not in here] if status is not None else []
    if not others:
        return ""
    names = ", ".join(node.id for node in others)
    return (
        f"the cluster has members that this file does not name: {names}. To let one go:"
        f" {our_command()} cluster remove {others[0].id}{_config_option(config)}"
    )


def _config_option(config: Path) -> str:
    """The option that selects this file, or "" if commands in this directory find it themselves."""
    is_default = config == LOCAL_CONFIG and not os.environ.get(CONFIG_VARIABLE)
    return "" if is_default else f" --config {shlex.quote(str(config))}"


class PlainDisplay:
    """Prints plain lines, with each node's output prefixed by its id. A fatal error is printed once, with
    the exit."""

    def __init__(self, settings: Settings, config: Path) -> None:
        self._settings = settings
        self._config = config

    def started(self, child: Child) -> None:
        self._say(f"{child.id} started: pid {child.node.pid}, {child.address}, {child.http_url}")

    def said(self, child: Child, line: str) -> None:
        if not is_fatal_error(child, line):
            say(f"{child.id} | {line}")

    def ended(self, child: Child, again_in_s: float | None) -> None:
        note(f"allsource: {child.id} {exit_message(child)}{restart_message(child, again_in_s)}")

    def ready(self, seconds: float, nodes: Sequence[str]) -> None:
        for line in welcome(self._settings, self._config, seconds, nodes):
            self._say(line)

    def advise(self, line: str) -> None:
        self._say(line)

    def stopping(self) -> None:
        self._say("stopping all nodes")

    def _say(self, line: str) -> None:
        say(f"allsource: {line}" if not line.startswith(" ") else line)


class JsonDisplay:
    """Prints one JSON object per line: `{"happened": ..., ...}`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def started(self, child: Child) -> None:
        self._emit("started", node=child.id, pid=child.node.pid, address=child.address, http=child.http_url)

    def said(self, child: Child, line: str) -> None:
        self._emit("said", node=child.id, line=line)

    def ended(self, child: Child, again_in_s: float | None) -> None:
        self._emit(
            "ended",
            node=child.id,
            status=child.exit_status,
            last_words=child.last_words,
            again_in_s=again_in_s,
            given_up=child.is_given_up,
        )

    def ready(self, seconds: float, nodes: Sequence[str]) -> None:
        self._emit(
            "ready", cluster=self._settings.cluster_name, seconds=round(seconds, 3), nodes=list(nodes)
        )

    def advise(self, line: str) -> None:
        self._emit("advice", line=line)

    def stopping(self) -> None:
        self._emit("stopping")

    def _emit(self, happened: str, **fields: Any) -> None:
        echo_json({"happened": happened, **fields})


def all_exited_message(children: Sequence[Child]) -> str:
    """The final message when all nodes exit on their own. Each reason was already printed."""
    if any(child.was_live for child in children):
        return "all nodes have ended"
    return "no node could be started"
