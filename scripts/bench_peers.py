#!/usr/bin/env python3
"""Compares allsource with Redis, PostgreSQL, NATS JetStream, etcd and Kafka. See `--help`."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))

from scripts.benchmarks.peers.command import run
from scripts.benchmarks.shared import command_line

if __name__ == "__main__":
    sys.exit(command_line(run))
