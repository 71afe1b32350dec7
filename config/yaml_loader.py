"""PyYAML's loader, corrected for tabs, which it rejects even in JSON and at the end of a line."""

import re
from math import inf

import yaml

_BLANKS = re.compile(r"[ \t]+([#\n\0]?)")


class Loader(yaml.SafeLoader):
    """Accepts a tab between tokens, except as the indentation of a block."""

    tokens_max = inf
    """Reading stops after this many tokens. PyYAML needs several seconds for a megabyte of them."""

    def scan_to_next_token(self) -> None:
        """Skip white space and comments."""
        if self.tokens_taken > self.tokens_max:
            raise yaml.MarkedYAMLError(None, None, "the file has far too many values", self.get_mark())
        super().scan_to_next_token()
        while self.peek() == "\t" and (blanks := _BLANKS.match(self.buffer, self.pointer)):
            if self.allow_simple_key and not self.flow_level and not blanks[1]:
                raise yaml.MarkedYAMLError(None, None, "found a tab; indent with spaces", self.get_mark())
            self.forward(blanks.start(1) - self.pointer)
            super().scan_to_next_token()


class ConfigLoader(Loader):
    """The loader of the config file."""

    tokens_max = 50_000
