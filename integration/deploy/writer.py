"""An application that runs in a pod, and appends 0, 1, 2 and so on to some streams through the Service.

The first line of its input has the settings. It answers each further line with a line of JSON, and stops at
the end of its input:

    write    continue each stream after its stored events
    pause    finish the appends that have begun, and send no more
    report   only answer: the acknowledged events of each stream, and the appends that have failed
    read     add the stored events of each stream to the answer
"""

import json
import ssl
import sys
import threading
import time
import uuid
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen


class Writer:
    def __init__(self, url: str, streams: list[str], ca: str | None, token: str | None) -> None:
        self._url = url
        self._tls = ssl.create_default_context(cadata=ca) if ca else None
        self._headers = {"Content-Type": "application/json"}
        self._headers |= {"Authorization": f"Bearer {token}"} if token else {}
        self._threads: list[threading.Thread] = []
        self._is_paused = threading.Event()
        self.acknowledged = dict.fromkeys(streams, 0)
        self.failures: list[str] = []

    def _request(self, stream: str, query: str, body: object = None) -> Any:
        """Each request has its own connection, so the Service chooses a pod for each."""
        url = f"{self._url}/v1/streams/{stream}/events?timeout=30s{query}"
        request = Request(url, None if body is None else json.dumps(body).encode(), self._headers)
        with urlopen(request, timeout=40, context=self._tls) as response:
            return json.load(response)

    def _append(self, stream: str) -> None:
        """An append that fails is repeated with the same event id."""
        while not self._is_paused.wait(0.25):
            number = self.acknowledged[stream]
            event_id = uuid.uuid5(uuid.NAMESPACE_URL, f"{stream}/{number}")
            try:
                self._request(stream, "", {"events": [{"id": str(event_id), "type": "T", "data": number}]})
                self.acknowledged[stream] += 1
            except (OSError, HTTPException) as error:
                body = error.read().decode() if isinstance(error, HTTPError) else ""
                self.failures.append(f"{time.strftime('%X')} {stream}/{number}: {error!r} {body}")

    def stored(self, stream: str) -> list[int]:
        numbers: list[int] = []
        try:
            while events := self._request(stream, f"&from={len(numbers) + 1}&limit=1000")["events"]:
                numbers += [event["data"] for event in events]
        except HTTPError as error:
            if error.code != 404:
                raise
        return numbers

    def write(self) -> None:
        self.acknowledged = {stream: len(self.stored(stream)) for stream in self.acknowledged}
        self._is_paused.clear()
        for stream in self.acknowledged:
            self._threads.append(threading.Thread(target=self._append, args=(stream,), daemon=True))
            self._threads[-1].start()

    def pause(self) -> None:
        self._is_paused.set()
        while self._threads:
            self._threads.pop().join()


def main() -> None:
    writer = Writer(**json.loads(sys.stdin.readline()))
    for command in map(str.strip, sys.stdin):
        if command == "write":
            writer.write()
        elif command == "pause":
            writer.pause()
        answer: dict[str, Any] = {"acknowledged": dict(writer.acknowledged), "failures": writer.failures[:]}
        if command == "read":
            answer["stored"] = {stream: writer.stored(stream) for stream in writer.acknowledged}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
