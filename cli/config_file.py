"""Finds the config file when the command line names none.

The order is `$ALLSOURCE_CONFIG`, `./allsource.yaml`, `./config/three-nodes.yaml`. If the first of them that
is present cannot be used, the command fails, because the next one describes another cluster.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

CONFIG_VARIABLE = "ALLSOURCE_CONFIG"
LOCAL_CONFIG = Path("allsource.yaml")
DEFAULT_CONFIG = Path("config/three-nodes.yaml")
"""The example cluster of a checkout."""

SEARCH_ORDER = f"${CONFIG_VARIABLE}, then ./{LOCAL_CONFIG}, then {DEFAULT_CONFIG}"
CONFIG_HELP = f"The config file; by default {SEARCH_ORDER}."
EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)

_OMITTED = "\0"
"""Takes the place of an omitted FILE. No real argument can contain this character."""


def find_config(*, example: bool = True) -> Path | None:
    """The default config file, or None. `example`: whether the example of a checkout counts. Raises
    `UsageError` if the variable or `allsource.yaml` is present but is no file."""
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


def require_config(argument: str) -> Path:
    """The default config file. Without one, raises a `UsageError` that suggests passing `argument`."""
    if (found := find_config()) is None:
        raise click.UsageError(
            f"no config file: this directory has no {LOCAL_CONFIG}, and ${CONFIG_VARIABLE} is not set."
            f" Create a cluster with `allsource init` or `allsource launch`, or pass {argument}"
        )
    return found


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
    return require_config(f"{parameter.opts[0]} FILE" if isinstance(parameter, click.Option) else "FILE")


class _OptionalFile(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return None if value == _OMITTED else super().convert(value, param, ctx)


config_option = click.option("--config", type=EXISTING_FILE, callback=given_or_default, help=CONFIG_HELP)
config_argument = click.argument(
    "file",
    type=_OptionalFile(exists=True, dir_okay=False, path_type=Path),
    required=False,
    callback=given_or_default,
)
"""The argument `[FILE]`. If another argument follows, the command's class must be `FileFirstCommand`."""


class FileFirstCommand(click.Command):
    """A command of the form `[FILE] NAME` or `[FILE] NAME...`. click alone would assign the first word to
    FILE even if it is a name."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        file, name = (one for one in self.params if isinstance(one, click.Argument))
        values, _, _ = self.make_parser(ctx).parse_args(list(args))
        first, rest = values.get(file.name or ""), values.get(name.name or "")
        if isinstance(first, str) and not _is_file(first, rest):
            args = [_OMITTED, *args]
        return super().parse_args(ctx, args)


def _is_file(first: str, rest: object) -> bool:
    """Whether the first word is FILE. `rest` is click's value for the argument after it."""
    if isinstance(rest, str) or os.sep in first or first.endswith((".yaml", ".yml")):
        return True
    return isinstance(rest, tuple) and bool(rest) and (not first or os.path.isfile(first))
