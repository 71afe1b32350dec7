"""Gives the commands in a receipt the connection options of the running one, so that they work as typed."""

import re
import shlex
from collections.abc import Mapping
from itertools import chain
from typing import Any

Options = list[tuple[str, str]]

_COMMAND = re.compile(r"`allsource (?!rebuild|backup prune |backup verify )([^`]*)`")
"""A command that connects to the store."""
_PASSWORD = re.compile(r"(://[^/:@]*):[^/]*(?=@)|(?<=[?&])(?:ssl)?password=[^&]*&?")


def connection_options(parameters: Mapping[str, Any]) -> Options:
    """The options of `target_options` that the user has given. A receipt is kept, so it has no password."""
    nodes = [("--node", _PASSWORD.sub(r"\1", node).rstrip("?&")) for node in parameters.get("nodes", ())]
    files = {name: parameters.get(name) for name in ("config", "secret_file", "ca", "cert", "key")}
    files["config"] = files["config"] or parameters.get("file")  # from `config_argument`
    return nodes + [(f"--{name.replace('_', '-')}", str(path)) for name, path in files.items() if path]


def for_store(text: str, options: Options) -> str:
    """The text, with the options in each quoted command that takes them."""

    def extended(command: re.Match[str]) -> str:
        needs_file = command[1].startswith("cluster remove ")
        taken = [each for each in options if each[0] != "--namespace" or command[1].startswith("receipt")]
        words = chain.from_iterable(each for each in taken if not needs_file or each[0] == "--config")
        return f"`{' '.join(['allsource', command[1], *map(shlex.quote, words)])}`"

    return _COMMAND.sub(extended, text)
