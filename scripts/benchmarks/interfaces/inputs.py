"""The samples as files, for the programs that read them."""

import csv
from pathlib import Path

from msgspec.json import Encoder

from scripts.benchmarks.interfaces.setup import Setup


def json_lines(setup: Setup, n: int, *, with_streams: bool = True) -> Path:
    path = setup.directory / "input.jsonl"
    lines = [
        s.as_json()
        | ({"stream": s.stream, "labels": s.labels, "id": s.meta["request"]} if with_streams else {})
        for s in setup.samples(n)
    ]
    path.write_bytes(Encoder().encode_lines(lines))
    return path


def csv_file(setup: Setup, n: int) -> Path:
    with (path := setup.directory / "input.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("number", "account", "kind", "total", "note", "details"))
        for s in setup.samples(n):
            details = "; ".join(line["text"] for line in s.value.get("lines", ()))
            writer.writerow(
                (s.value["number"], s.stream, s.type, s.value["total"], s.value["note"], details)
            )
    return path
