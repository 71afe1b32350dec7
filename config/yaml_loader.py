"""PyYAML's loader, corrected for tabs, which it rejects even in JSON and at the end of a line."""

from __future__ import annotations

import yaml


class Loader(yaml.SafeLoader):
    """Accepts a tab wherever YAML does: anywhere between tokens, except as the indentation of a block."""

    def scan_to_next_token(self) -> None:
        """Skip white space and comments."""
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
