"""The blocking client, for programs without asyncio. All threads share one client."""

import os
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

from allsource import BlockingClient, NewEvent

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")

journal = f"journal-{uuid.uuid4()}"

with BlockingClient(ADDRESSES, secret=SECRET) as client:

    def note(number: int) -> int:
        """Return the version assigned to the note."""
        return client.append(journal, NewEvent.json("Noted", {"number": number})).streams[0].first_version

    with ThreadPoolExecutor(8) as threads:
        versions = sorted(threads.map(note, range(100)))
    print(f"versions {versions[0]} to {versions[-1]}, {len(set(versions))} different ones")
    print(f"{sum(1 for _ in client.stream(journal))} notes in {client.stream_info(journal).stream[:8]}")
