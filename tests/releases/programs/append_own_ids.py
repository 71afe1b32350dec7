"""Appends two events with ids of their own: `ADDRESS SECRET STREAM`."""

import sys
from uuid import NAMESPACE_URL, uuid5

from allsource import BlockingClient, NewEvent

address, secret, stream = sys.argv[1:]
events = [NewEvent.json(name, id=uuid5(NAMESPACE_URL, stream + name)) for name in "AB"]
with BlockingClient(address, secret=secret, timeout_s=60) as client:
    client.append(stream, events, "no_stream", labels=["ada"])
