"""PyYAML's loader, corrected for tabs, which it rejects even in JSON and at the end of a line."""

from __future__ import annotations

from math import inf

import yaml


class Loader(yaml.SafeLoader):
    """Accepts a tab wherever YAML does: anywhere between tokens, except as the indentation of a block."""

    tokens_max = inf
    """Reading stops after this many tokens. PyYAML needs several seconds for a megabyte of them."""

    def scan_to_next_token(self) -> None:
        """Skip white space and comments."""
        if self.tokens_taken > self.tokens_max:
            problem = "the file has far more values than a configuration can have"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=self.get_mark())
        super().scan_to_next_token()
        while self.buffer[self.pointer] == "\t":
            start = end = self.pointer
            while self.buffer[end] in " \t":
                end += 1
            while start and self.buffer[start - 1] == " ":
                start -= 1
            begins_line = not start or self.buffer[start - 1] == "\n"
            if begins_line and not self.flow_level and self.buffer[end] not in "#\n\0":
                problem = "the line is indented with a tab; indent with spaces"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=self.get_mark())
            self.forward(end - self.pointer)
            super().scan_to_next_token()


class ConfigLoader(Loader):
    """The loader of the config file."""

    tokens_max = 50_000
