#!/usr/bin/env python3
"""Runs one of the benchmarks in scripts/benchmarks: `scripts/bench.py NAME --help` describes it."""

import argparse
import sys
from importlib import import_module
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))

from scripts.benchmarks.shared import command_line

PACKAGES = ("manual", "interfaces")
NAMES = (
    *PACKAGES,
    "headline",
    "profiles",
    "subscriptions",
    "replay",
    "console",
    "joining",
    "retention",
    "timers",
    "conditions",
    "outbox",
    "database",
    "read_models",
    "tls",
    "fairness",
    "processes",
    "sizing",
    "upkeep",
    "embedded",
    "service",
    "queue",
    "idle",
    "stalls",
)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", choices=NAMES)
    name = parser.parse_args(arguments[:1]).name
    module = import_module(f"scripts.benchmarks.{name}{'.command' if name in PACKAGES else ''}")
    return command_line(module.run, arguments[1:], f"bench.py {name}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
