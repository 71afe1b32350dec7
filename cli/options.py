"""The conventions of the command line, so that each idea has one spelling in every command.

- A command that reads a config file takes `--config` (`config_file`, `targets`).
- A command that asks before a change takes `--yes` to skip the question, and `--dry-run` to stop before it.
- A command that may change a store names it, and warns of a target that it ignores (`targets`).
- `--json` prints the result for programs.
- A word that looks like a subcommand never becomes the name of something that a command creates.
- A prefix or a tag is literal, and the user is told when it looks like a pattern.

`tests/cli/test_cli_design.py` checks them for every command.
"""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from allsource.cli.output import require_terminal
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import TIME_FORMS, read_time

if TYPE_CHECKING:
    from allsource.common.subscriptions.subscription import Start


QUERY_WORDS = frozenset({"help", "info", "list", "ls", "show", "status"})
ACTION_WORDS = frozenset(
    {"add", "check", "create", "delete", "describe", "get", "prune", "remove", "restore", "rm", "verify"}
)
"""With `QUERY_WORDS`, what a user may guess to be a subcommand."""


def dry_run_option[Command: Callable[..., Any]](shows: str) -> Callable[[Command], Command]:
    """`--dry-run`. `shows` is the object of "Show" in its help."""
    text = f"Show {shows}, and change nothing."
    return click.option("--dry-run", is_flag=True, help=text)


def json_option[Command: Callable[..., Any]](
    text: str = "Print JSON instead of text.",
) -> Callable[[Command], Command]:
    """`--json`, which the command receives as `as_json`."""
    return click.option("--json", "as_json", is_flag=True, help=text)


yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
check_option = click.option(
    "--check",
    is_flag=True,
    help="Exit with status 1 if some partition accepts no writes, and with 3 if all do but a node is down,"
    " damaged, full or unable to catch up, or a replica is missing.",
)

NOTHING_CHANGED = "dry run: nothing was changed"


def confirm(question: str) -> None:
    """Ask before a change. Raises `Abort` unless the user agrees, and `UsageError` without a terminal."""
    require_terminal("pass --yes to proceed, or --dry-run to change nothing")
    click.confirm(question, abort=True, err=True)


class LiteralName(click.types.StringParamType):
    r"""A prefix, tag or label. It has no wildcards, so a `*` would silently select nothing. `\*` stands for
    the character."""

    def __init__(self, name: str) -> None:
        self.name = name

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if "*" in text.replace(r"\*", ""):
            start = text.partition("*")[0]
            hint = f"the prefix {start!r}" if self is PREFIX else f"the whole {self.name}"
            self.fail(rf"`*` is no wildcard here; write {hint}, or `\*` for the character", param, ctx)
        return text.replace(r"\*", "*")


PREFIX, TAG, LABEL = LiteralName("prefix"), LiteralName("tag"), LiteralName("label")


def time_of(ctx: click.Context, param: click.Parameter, text: str | None) -> datetime | None:
    """The callback of an option that takes a time."""
    try:
        return None if text is None else read_time(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not {TIME_FORMS}") from None


class NewPath(click.Path):
    """A path that a command creates. `allsource export status` is a question rather than a file name."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value in QUERY_WORDS:
            self.fail(
                f"{value!r} is not a subcommand; see --help. To create it, write ./{value}", param, ctx
            )
        return super().convert(value, param, ctx)


class ShorthandGroup(click.Group):
    """A group whose subcommand `create` may be omitted, as in `allsource backup DEST`. Options may precede
    the subcommand."""

    shorthand: click.Command
    """Parses and runs a command line that names no subcommand."""

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        index = self._first_word(args)
        if index is None:
            if {"-h", "--help"}.intersection(args) or (not args and self.no_args_is_help):
                return super().make_context(info_name, ["--help"] if args else [], parent, **extra)
        else:
            word, others = args[index], [*args[:index], *args[index + 1 :]]
            if word == "help":
                return super().make_context(info_name, ["--help"], parent, **extra)
            if word in self.commands:
                return super().make_context(info_name, [word, *others], parent, **extra)
            if word in QUERY_WORDS | ACTION_WORDS:
                raise click.UsageError(
                    f"`allsource {self.name}` has no subcommand {word!r}; it has"
                    f" {', '.join(sorted(self.commands))}. If that is the name, run"
                    f" `allsource {self.name} create {word}`"
                )
        return self.shorthand.make_context(info_name, args, parent, **extra)

    def _first_word(self, args: Sequence[str]) -> int | None:
        """The index of the first argument before `--` that is neither an option nor an option's value."""
        options = _options_of(self.shorthand, *self.commands.values())
        is_value = False
        for index, argument in enumerate(args):
            if is_value:
                is_value = False
            elif argument == "--":
                break
            elif not argument.startswith("-"):
                return index
            else:
                is_value = argument in options and not options[argument].is_flag
        return None


def _options_of(*commands: click.Command) -> dict[str, click.Option]:
    options = [each for command in commands for each in command.params if isinstance(each, click.Option)]
    return {name: option for option in options for name in option.opts}


def start_of(text: str | None, option: str = "--from") -> Start:
    """Parse `start`, `end` or a time. Raises `InvalidRequest`."""
    if text is None or text.lower() == "start":
        return "beginning"
    if text.lower() == "end":
        return "end"
    try:
        return read_time(text)
    except ValueError:
        raise InvalidRequest(f"{option} must be start, end, or {TIME_FORMS}, not {text!r}") from None
