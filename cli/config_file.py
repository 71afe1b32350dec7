"""Finds the config file when the command line names none.

The order is `$ALLSOURCE_CONFIG`, `./allsource.yaml`, `./config/three-nodes.yaml`. If the first of them that
is present cannot be used, the command fails, because the next one describes another cluster.
"""

import os
import re
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import click

from allsource.cli.database_rules import NODE_VARIABLE
from allsource.config.load import ConfigFault, load_settings
from allsource.config.server import lists_nodes
from allsource.config.text_file import trimmed
from allsource.config.values import written_address

CONFIG_VARIABLE = "ALLSOURCE_CONFIG"
LOCAL_CONFIG = Path("allsource.yaml")
DEFAULT_CONFIG = Path("config/three-nodes.yaml")
"""The example cluster of a checkout."""

SEARCH_ORDER = f"${CONFIG_VARIABLE}, then ./{LOCAL_CONFIG}, then {DEFAULT_CONFIG}"
CONFIG_HELP = f"The config file; by default {SEARCH_ORDER}."
EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


_NO_CLIENTS = frozenset({"certs", "config", "node"})
"""These commands concern the file itself, and connect to no store."""
_OPTION = "allsource.config"
"""The key in a context's `meta` that passes `--config` to the argument FILE."""
_OMITTED = "\0"
"""Takes the place of an omitted FILE. No real argument can contain this character."""


def find_config(*, example: bool = True) -> Path | None:
    """The default config file, or None. `example`: whether the example of a checkout counts. Raises
    `UsageError` if the variable or `allsource.yaml` is present but is not a file."""
    if named := os.environ.get(CONFIG_VARIABLE):
        path = Path(os.path.expanduser(named))
        if problem := _problem_with(path):
            raise click.UsageError(
                f"${CONFIG_VARIABLE} names {named}, which {problem}; correct the variable or unset it"
            )
        return path
    if os.path.lexists(LOCAL_CONFIG):
        if problem := _problem_with(LOCAL_CONFIG):
            raise click.UsageError(f"./{LOCAL_CONFIG} should be the config file, but it {problem}")
        return LOCAL_CONFIG
    return DEFAULT_CONFIG if example and DEFAULT_CONFIG.exists() else None


def require_config(argument: str = "--config FILE") -> Path:
    """The default config file. Without one, raises a `UsageError` that suggests passing `argument`."""
    if (path := find_config()) is None:
        raise click.UsageError(
            f"no config file: this directory has no {LOCAL_CONFIG}, and ${CONFIG_VARIABLE} is not set."
            f" Create a cluster with `allsource init` or `allsource launch`, or pass {argument}"
        )
    return path


def config_without_node() -> Path:
    """`require_config` for a command that has no `--node`. Raises `UsageError` if the variable for that
    option names another store. Its value may contain a password."""
    file = require_config()
    if nodes := trimmed(os.environ.get(NODE_VARIABLE, "")).replace(",", " ").split():
        listed = addresses_in(file)
        if listed is None or (listed and not share_a_node(nodes, listed)):  # `serve`'s file names no store
            raise click.UsageError(
                f"this command needs a config file, and ${NODE_VARIABLE} does not name the nodes of {file};"
                " pass --config, or unset the variable"
            )
    return file


def share_a_node(some: Iterable[str], others: Iterable[str]) -> bool:
    """Whether two lists of addresses are of one cluster. Either may lack some of its members."""

    def canonical(addresses: Iterable[str]) -> set[str]:
        return {re.sub("^localhost:", "127.0.0.1:", address.lower()) for address in addresses}

    return not canonical(some).isdisjoint(canonical(others))


def addresses_in(file: Path) -> set[str] | None:
    """The addresses of a config file's nodes, or None if they are unknown."""
    if not file.is_file():  # a pipe can be read only once
        return None
    try:
        nodes = load_settings(file, as_client=True).nodes if lists_nodes(file) else ()
    except ConfigFault:
        return None
    return {written_address(node.host, node.port) for node in nodes}


def _problem_with(path: Path) -> str:
    if path.is_dir():
        return "is a directory"
    if path.exists():
        return ""
    return "is a broken symbolic link" if path.is_symlink() else "does not exist"


def given_or_default(context: click.Context, parameter: click.Parameter, given: Path | None) -> Path | None:
    """A click callback that replaces an omitted config file with the default one."""
    if given is not None or context.resilient_parsing:
        return given
    command = context.command_path.removeprefix(context.find_root().command_path).split()[:1]
    return require_config() if _NO_CLIENTS.intersection(command) else config_without_node()


class _OptionalFile(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return None if value == _OMITTED else super().convert(value, param, ctx)


def _remember_option(context: click.Context, parameter: click.Parameter, given: Path | None) -> None:
    context.meta[_OPTION] = given


def config_argument[Command: Callable[..., Any]](command: Command, *, has_default: bool = True) -> Command:
    """Add `--config FILE` and its short form, the argument `[FILE]`. The command receives either as `file`.
    If another argument follows, its class must be `FileFirstCommand`. Without `has_default`, `file` is None
    if the user names none."""

    def choose(context: click.Context, parameter: click.Parameter, argument: Path | None) -> Path | None:
        option = context.meta.pop(_OPTION, None)
        if option is not None and argument is not None:
            raise click.UsageError("pass the config file once: with --config or as FILE")
        given = option or argument
        return given_or_default(context, parameter, given) if has_default else given

    file_type = _OptionalFile(exists=True, dir_okay=False, path_type=Path)
    with_argument = click.argument("file", type=file_type, required=False, callback=choose)(command)
    return click.option(
        "--config",
        type=EXISTING_FILE,
        is_eager=True,
        expose_value=False,
        callback=_remember_option,
        help=f"{CONFIG_HELP} The argument FILE means the same.",
    )(with_argument)


optional_config_argument = partial(config_argument, has_default=False)
config_option = click.option("--config", type=EXISTING_FILE, callback=given_or_default, help=CONFIG_HELP)


class FileFirstCommand(click.Command):
    """A command of the form `[FILE] NAME` or `[FILE] NAME...`. click alone would assign the first word to
    FILE even if it is a name."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        file, name = (parameter for parameter in self.params if isinstance(parameter, click.Argument))
        values, _, _ = self.make_parser(ctx).parse_args(list(args))
        first, rest = values.get(file.name or ""), values.get(name.name or "")
        if isinstance(first, str) and (isinstance(values.get("config"), str) or not _is_file(first, rest)):
            args = [_OMITTED, *args]
        return super().parse_args(ctx, args)


def _is_file(first: str, rest: object) -> bool:
    """Whether the first word is FILE. `rest` is click's value for the argument after it."""
    if isinstance(rest, str) or os.sep in first or first.endswith((".yaml", ".yml")):
        return True
    return isinstance(rest, tuple) and bool(rest) and (not first or os.path.isfile(first))
